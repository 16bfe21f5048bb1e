"""How a supervisor reacts to changed app files, a dead head, its own crash and `raytx reload`.

The processes are real; only Ray and its actors are replaced.
"""

from __future__ import annotations

import os
import shutil
import signal
import subprocess
import sys
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path

import pytest

from polling import until
from raytx.definitions.settings import Settings
from raytx.deploy.reloads.reload import reload_code
from raytx.deploy.reloads.reload_requests import RELOAD_SIGNAL
from raytx.deploy.start_stop import bring_down, bring_up
from raytx.errors import DefiniteError
from raytx.orchestrator.transaction_log.lost_work import BACKUP_NOTE
from raytx.storage.data_directory import DataDirectory
from raytx.storage.place import DeploymentRecord
from raytx.storage.processes import is_alive, wait_for_exit
from signals import send_signal

APP = "from raytx import App\napp = App([], [])\nTEXT = 'old'\n"


@pytest.fixture(scope="module")
def shop(tmp_path_factory: pytest.TempPathFactory) -> Path:
    path = tmp_path_factory.mktemp("project") / "shop.py"
    path.write_text(APP)
    return path


@pytest.fixture(scope="module")
def directory(shop: Path, tmp_path_factory: pytest.TempPathFactory) -> Iterator[DataDirectory]:
    """All tests share one deployment, since a refused reload leaves the running code in place."""
    with supervised(shop, tmp_path_factory.mktemp("deployment") / "data") as found:
        yield found


@contextmanager
def supervised(shop: Path, data: Path, app: str = "shop:app") -> Iterator[DataDirectory]:
    path = [str(Path(__file__).with_name("supervisor_without_ray")), str(shop.parent)]
    found = DataDirectory(data)
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("PYTHONPATH", os.pathsep.join(path))
        _, keeper = bring_up(found, app, Settings())
        try:
            yield found
        finally:
            bring_down(found)
    assert keeper.wait() == 0, (data / "logs/keeper.log").read_text()


def next_run(directory: DataDirectory, before: DeploymentRecord) -> DeploymentRecord:
    """Poll for the record of the next run, since no event signals its start."""
    until(
        lambda: (now := directory.running()) and (now.state, now.run == before.run),
        ("serving", False),
    )
    return directory.running()


def crash(directory: DataDirectory) -> DeploymentRecord:
    record = directory.running()
    send_signal(record.owner, signal.SIGKILL)
    assert wait_for_exit(record.owner, 60)
    send_signal(record.servers["head"], signal.SIGKILL)
    return record


def test_a_crashed_supervisor_is_restarted_until_it_serves_its_deployed_code(
    tmp_path: Path,
) -> None:
    shop = tmp_path / "project/shop.py"
    shop.parent.mkdir()
    needed = tmp_path / "needed"
    needed.touch()
    shop.write_text(APP + f"open({str(needed)!r}).close()\n")
    with supervised(shop, tmp_path / "data") as directory:
        shop.write_text(APP.replace("old", "edited"))
        needed.unlink()
        first = crash(directory)
        until(lambda: "FileNotFoundError" in (directory.path / "logs/keeper.log").read_text())
        # Nothing else may take the data for unused in the meantime.
        assert directory.running().state == "starting"
        needed.touch()
        second = next_run(directory, first)
        assert second.namespace == "old"
        assert second.crash == "the supervisor was killed by signal 9"


@pytest.mark.parametrize("action", ["down", "up", "delete", "SIGTERM"])
def test_restarts_end_when_the_operator_takes_over(action: str, tmp_path: Path) -> None:
    shop = tmp_path / "project/shop.py"
    shop.parent.mkdir()
    needed = tmp_path / "needed"
    needed.touch()
    shop.write_text(APP + f"open({str(needed)!r}).close()\n")
    with supervised(shop, tmp_path / "data") as directory:
        needed.unlink()
        first = directory.running() if action == "SIGTERM" else crash(directory)
        if action == "up":
            shop.write_text(APP.replace("old", "repaired"))
            record, guardian = bring_up(directory, "shop:app", Settings())
            assert record.namespace == "repaired"
            assert record.crash == ""
            assert bring_down(directory)
            assert guardian.wait() == 0
        elif action == "down":
            assert bring_down(directory)
        elif action == "delete":
            directory.path.rename(tmp_path / "deleted")
        else:
            send_signal(first.owner, signal.SIGTERM)
        until(lambda: is_alive(first.guardian), False)
        assert directory.running() is None


def test_a_restart_never_deploys_edits_in_place_of_a_lost_copy(tmp_path: Path) -> None:
    shop = tmp_path / "project/shop.py"
    shop.parent.mkdir()
    shop.write_text(APP)
    with supervised(shop, tmp_path / "data") as directory:
        shop.write_text(APP.replace("old", "edited"))
        shutil.rmtree(directory.path / "code" / directory.running().code)
        first = crash(directory)
        log = directory.path / "logs/keeper.log"
        until(lambda: "have changed" in log.read_text() or directory.running().run != first.run)
        shop.write_text(APP)
        assert next_run(directory, first).namespace == "old"


def test_an_unexpected_error_restarts_the_supervisor(tmp_path: Path) -> None:
    shop = tmp_path / "project/shop.py"
    shop.parent.mkdir()
    shop.write_text(APP + "import signal\nsignal.signal(signal.SIGHUP, lambda *_: 1 / 0)\n")
    with supervised(shop, tmp_path / "data") as directory:
        first = directory.running()
        send_signal(first.owner, signal.SIGHUP)
        until(lambda: is_alive(first.owner), False)
        send_signal(first.servers["head"], signal.SIGKILL)
        assert next_run(directory, first).crash == "the supervisor exited with code 3"
        assert "ZeroDivisionError" in (directory.path / "logs/keeper.log").read_text()


def test_a_stop_request_counts_even_if_the_app_swallows_it(tmp_path: Path) -> None:
    shop = tmp_path / "project/shop.py"
    shop.parent.mkdir()
    swallows = """
import contextlib, signal, sys
if "--crash" in sys.argv:
    with contextlib.suppress(BaseException):
        signal.raise_signal(signal.SIGTERM)
"""
    shop.write_text(APP + swallows)
    with supervised(shop, tmp_path / "data") as directory:
        first = crash(directory)
        until(lambda: is_alive(first.guardian), False)
        assert directory.record().state == "stopped"


def test_reloads_still_work_after_a_request_could_not_be_read(tmp_path: Path) -> None:
    shop = tmp_path / "project/shop.py"
    shop.parent.mkdir()
    shop.write_text(APP)
    with supervised(shop, tmp_path / "data") as directory:
        wanted = directory.path / "code/wanted"
        wanted.symlink_to("wanted")
        send_signal(directory.running().owner, RELOAD_SIGNAL)
        until(wanted.is_symlink, False)
        shop.write_text(APP.replace("old", "newer"))
        assert reload_code(directory).is_changed


def test_down_waits_for_a_start_that_has_no_record_yet(tmp_path: Path) -> None:
    shop = tmp_path / "project/shop.py"
    shop.parent.mkdir()
    shop.write_text(APP)
    directory = DataDirectory(tmp_path / "data")
    directory.prepare()
    lock = directory.lock()
    with ExitStack() as stack:

        def finish_start(progress: str) -> None:
            if progress.startswith("waiting"):
                lock.release()
                stack.enter_context(supervised(shop, directory.path))

        assert bring_down(directory, finish_start)
        assert directory.record().state == "stopped"


def test_a_deployment_stops_once_its_directory_is_deleted(tmp_path: Path) -> None:
    shop = tmp_path / "project/shop.py"
    shop.parent.mkdir()
    shop.write_text(APP)
    with supervised(shop, tmp_path / "data") as directory:
        first = directory.running()
        old = directory.path.rename(tmp_path / "old")
        # This stands for a backup that is restored to the same path at once.
        directory.path.mkdir()
        shutil.rmtree(old)
        try:
            until(lambda: is_alive(first.guardian), False)
        finally:
            if is_alive(first.guardian):
                send_signal(first.guardian, signal.SIGTERM)
        assert not Path(f"/proc/{first.servers['head']}").exists()
        assert directory.record() is None


def test_an_unavailable_directory_or_a_local_folder_does_not_count_as_deleted(
    tmp_path: Path,
) -> None:
    place = DataDirectory(tmp_path / "data")
    place.prepare()
    lock = place.lock()
    away = place.path.rename(tmp_path / "away")
    assert not place.notice_deletion(lock)
    shutil.rmtree(away)
    place.is_shared = True
    assert not place.notice_deletion(lock)
    place.is_shared = False
    assert place.notice_deletion(lock)
    lock.release()


def test_a_serving_supervisor_stops_its_deployment_when_asked(tmp_path: Path) -> None:
    shop = tmp_path / "project/shop.py"
    shop.parent.mkdir()
    shop.write_text(APP)
    with supervised(shop, tmp_path / "data") as directory:
        pass
    (events,) = directory.path.glob("logs/keeper-*.jsonl")
    assert '"event":"stopped"' in events.read_text()


@pytest.mark.parametrize(
    ("edited", "named"),
    [
        ("import nothing_of_that_name\n", "nothing_of_that_name"),
        ("TEXT = \n", "SyntaxError"),
        ("app = 1\n", "not a raytx.App"),
        ("raise SystemExit('no')\n", "exited with code 1"),
        # The first import succeeds, the second fails
        ("open(__file__ + '.once', 'x').close()\n", "FileExistsError"),
    ],
)
def test_broken_code_leaves_the_running_deployment_alone(
    directory: DataDirectory, shop: Path, edited: str, named: str
) -> None:
    before = directory.running()
    assert before is not None
    shop.write_text(APP.replace("old", "new") + edited)
    with pytest.raises(DefiniteError, match=named):
        reload_code(directory)
    after = directory.running()
    assert after is not None
    assert after.state == "serving"
    assert after.namespace == "old"
    assert after.code == before.code


def test_a_supervisor_loads_new_code_only_on_request(directory: DataDirectory, shop: Path) -> None:
    shop.write_text(APP)
    first = directory.running()
    assert first is not None
    assert first.namespace == "old"
    # The new text has a different length. Otherwise Python would reuse the bytecode cached in the
    # same second.
    shop.write_text(APP.replace("old", "newer"))
    send_signal(first.servers["head"], signal.SIGKILL)
    second = next_run(directory, first)
    assert second.namespace == "old"
    assert second.code == first.code
    assert second.owner == first.owner

    assert reload_code(directory).is_changed
    third = directory.running()
    assert third is not None
    assert (third.run, third.owner, third.keeper) == (second.run, first.owner, True)
    # A new file that is not code changes nothing
    shop.with_name("letter.txt").touch()
    assert not reload_code(directory).is_changed
    assert list((directory.path / "code" / third.code).rglob("letter.txt"))
    # After a restart of its head, the supervisor runs the reloaded code.
    send_signal(third.servers["head"], signal.SIGKILL)
    assert next_run(directory, third).namespace == "newer"


def test_a_restore_is_noted_when_up_replaces_a_crashed_deployment(tmp_path: Path) -> None:
    shop = tmp_path / "project/shop.py"
    shop.parent.mkdir()
    needed = tmp_path / "needed"
    needed.touch()
    shop.write_text(APP + f"open({str(needed)!r}).close()\n")
    with supervised(shop, tmp_path / "data") as directory:
        directory.create_stores(())
        needed.unlink()
        crash(directory)
        shop.write_text(APP)
        command = ["up", "--restored", "--app", "shop:app", "--data", directory.path]
        subprocess.run([Path(sys.executable).with_name("raytx"), *command], check=True)
        assert directory.read_note(BACKUP_NOTE)


def test_a_client_finds_the_copy_of_an_app_whose_source_is_gone(tmp_path: Path) -> None:
    shop = tmp_path / "project/travel/trips.py"
    shop.parent.mkdir(parents=True)
    shop.write_text(APP)
    client = """
from raytx.deploy.connection.attachment import app_to_start, place_at
assert app_to_start(place_at("data"), None, None)[2]
"""
    with supervised(shop.parent, tmp_path / "data", "travel.trips:app"):
        shop.unlink()
    subprocess.run([sys.executable, "-c", client], check=True, cwd=tmp_path)
