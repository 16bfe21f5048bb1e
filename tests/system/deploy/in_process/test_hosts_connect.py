"""Starting, sharing and stopping a deployment in the caller's process."""

from __future__ import annotations

import gc
import os
import threading
import time
import weakref
from pathlib import Path

import pytest
from msgspec.structs import replace

from polling import WAIT_S
from raytx import App, DefiniteError, Flow, IndefiniteError, Operator, Settings, Tx, connect
from raytx.admin.audit.auditor import audit
from raytx.deploy.connection.attachment import attach
from raytx.deploy.in_process import host
from raytx.storage.engines import place_at
from system.deploy.in_process import inn
from system.deploy.in_process.inn import Stay, app, book, booked, run_script


def test_a_program_runs_its_app_without_ray_or_other_processes(tmp_path: Path) -> None:
    program = """
import psutil
with connect("data", app=app, in_process=True) as client:
    print(book(client, "R1").value, psutil.Process().children(), "ray" in sys.modules)
"""
    ended = run_script(tmp_path, program)
    assert ended.stdout == "R1 [] False\n"
    assert ended.stderr == ""


def test_the_environment_selects_the_mode(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("RAYTX_IN_PROCESS", "1")
    with connect(tmp_path, app=app) as client:
        assert {one["pid"] for one in client.deployment.statuses()} == {os.getpid()}
    monkeypatch.setenv("RAYTX_IN_PROCESS", "yes please")
    with pytest.raises(DefiniteError, match="RAYTX_IN_PROCESS: must be 1 or 0"):
        connect(tmp_path, app=app)


def test_an_address_contradicts_the_mode(tmp_path: Path) -> None:
    with pytest.raises(DefiniteError, match="address: an in-process deployment"):
        connect(tmp_path, app=app, in_process=True, address="auto")


@pytest.mark.parametrize("settings", [Settings(), Settings(shards=3, transport="ray")])
def test_data_and_sleeping_flows_outlive_the_client(tmp_path: Path, settings: Settings) -> None:
    with connect(tmp_path, app=app, settings=settings, in_process=True) as client:
        first = book(client, "R1")
        client.submit("stay", Stay(room="R2", needs_approval=True), key="R2").waiting().answer()
    with connect(tmp_path, app=app, in_process=True) as client:
        assert client.deployment.settings == settings
        assert book(client, "R1").transaction == first.transaction
        client.signal("approval", key="R2").answer()
        assert client.lookup(key="R2").outcome(WAIT_S).value == "R2"
        assert booked(client) == ["R1", "R2"]
    assert audit(tmp_path, app).ok


def test_postgresql_works_too(postgres_url: str) -> None:
    for rooms in (["R1"], ["R1", "R2"]):
        with connect(postgres_url, app=app, in_process=True) as client:
            book(client, rooms[-1])
            assert booked(client) == rooms
    assert place_at(postgres_url).running() is None


def test_the_deployment_stops_with_the_last_client_of_the_process(tmp_path: Path) -> None:
    first = connect(tmp_path, app=app, in_process=True)
    with connect(tmp_path) as second:
        first.close()
        first.close()
        assert book(second, "R1").value == "R1"
    assert not place_at(tmp_path).is_taken()


def test_a_running_deployment_does_not_keep_closed_clients(tmp_path: Path) -> None:
    with connect(tmp_path, app=app, in_process=True):
        with connect(tmp_path) as brief:
            connection = weakref.ref(brief._connection)
        del brief
        gc.collect()
        assert connection() is None


def test_closing_waits_longer_for_open_orders_if_the_database_is_distant(tmp_path, monkeypatch):
    answers = [False, False, True]

    def answer_slowly(*_):
        time.sleep(host.FINISH_S_MAX)
        return answers.pop(0)

    monkeypatch.setattr(host, "FINISH_S_MAX", 0.05)
    monkeypatch.setattr(host, "wait_until_finished", answer_slowly)
    connect(tmp_path, app=app, in_process=True).close()
    assert answers == []


def test_closing_leaves_no_threads_or_files_open(tmp_path: Path) -> None:
    def use() -> None:
        with connect(tmp_path, app=app, in_process=True) as client:
            book(client, os.urandom(4).hex())

    use()
    threads = set(threading.enumerate())
    files = len(os.listdir("/dev/fd"))  # noqa: PTH208
    use()
    for thread in set(threading.enumerate()) - threads:
        thread.join(WAIT_S)
        assert not thread.is_alive(), thread
    assert len(os.listdir("/dev/fd")) <= files  # noqa: PTH208


def test_two_deployments_in_one_process_are_independent(tmp_path: Path) -> None:
    with connect(tmp_path / "one", app=app, in_process=True) as one:
        with connect(tmp_path / "other", app=app, in_process=True) as other:
            book(one, "R1"), book(other, "R2")
            assert booked(other) == ["R2"]
        book(one, "R3")
        assert booked(one) == ["R1", "R3"]


def test_another_program_shares_the_deployment_unless_it_insists(tmp_path: Path) -> None:
    program = """
from raytx import DefiniteError
try:
    connect("data", app=app, in_process=True)
except DefiniteError as error:
    print(error.code, "without in_process=True" in error.message)
with connect("data", app=app) as client:
    print(book(client, "R1").value)
"""
    with connect(tmp_path / "data", app=app, in_process=True) as client:
        assert (
            run_script(tmp_path, program, RAYTX_IN_PROCESS="1").stdout
            == "E_DATA_DIR_IN_USE True\nR1\n"
        )
        assert booked(client) == ["R1"]


def test_data_whose_actors_ray_may_restart_is_refused(tmp_path: Path) -> None:
    connect(tmp_path, app=app, in_process=True).close()
    place = place_at(tmp_path)
    killed = replace(place.record(), state="serving", address="127.0.0.1:1", in_process=False)
    place.write_record(killed)
    with pytest.raises(DefiniteError, match="raytx down"):
        connect(tmp_path, app=app, in_process=True)
    assert place.record() == killed
    assert place.is_taken() is False


def test_a_refused_store_fails_the_start_and_releases_the_directory(tmp_path: Path) -> None:
    connect(tmp_path, app=app, in_process=True).close()
    (tmp_path / "services/rooms.sqlite.mark").unlink()
    with pytest.raises(DefiniteError, match=r"E_STORE_REFUSED.*high-water mark"):
        connect(tmp_path, app=app, in_process=True)
    assert not place_at(tmp_path).is_taken()


def app_of_function(first_room: str) -> App:
    async def reserve(tx: Tx, stay: Stay) -> str:
        await tx.step(inn.mail.prepare_draft, Stay(room=first_room))
        await tx.wait(inn.approval, timeout=inn.timedelta(days=1))
        return stay.room

    flow = Flow(name="stay", input=Stay, run=reserve, services=[inn.mail], events=[inn.approval])
    return App(services=[inn.mail], flows=[flow])


def test_the_deploy_check_notices_a_change_that_no_file_shows(tmp_path: Path) -> None:
    with connect(tmp_path, app=app_of_function("R1"), in_process=True) as client:
        client.submit("stay", {"room": "R9"}, key="R9").waiting().answer()
    with pytest.raises(DefiniteError, match="would change open transaction"):
        connect(tmp_path, app=app_of_function("R2"), in_process=True)
    with pytest.raises(DefiniteError, match="other programs cannot import it"):
        connect(tmp_path, in_process=True)
    with connect(tmp_path, app=app_of_function("R1"), in_process=True) as client:
        client.signal("approval", key="R9").answer()
        assert client.lookup(key="R9").outcome(WAIT_S).value == "R9"


def test_a_notebook_cell_that_runs_again_replaces_the_deployment(tmp_path: Path) -> None:
    with connect(tmp_path, app=app_of_function("R1"), in_process=True) as old:
        pending = old.submit("stay", {"room": "R9"}, key="R9")
        pending.waiting().answer()
        with connect(tmp_path, app=app_of_function("R1"), in_process=True) as new:
            with pytest.raises(IndefiniteError, match="use the new client"):
                pending.outcome(WAIT_S)
            old.close()
            new.signal("approval", key="R9").answer()
            assert new.lookup(key="R9").outcome(WAIT_S).value == "R9"


SHOP = """
from raytx import App, Saga, Step, connect
from house.rules import ROOM
from system.deploy.in_process.inn import Stay, mail, rooms
steps = [
    Step(name="draft", service="mail", operation="draft", compensation="drop",
         request=lambda context: context.input),
    Step(name="book", service="rooms", operation="book", after=["draft"],
         request=lambda context: Stay(room=ROOM)),
]
app = App(services=[mail, rooms], flows=[Saga(name="stay", input=Stay, steps=steps)])
"""


def test_unsent_requests_are_compared_with_those_of_the_previous_code(tmp_path: Path) -> None:
    program = """
from raytx import DefiniteError
hooks["draft"] = lambda: os._exit(0)
try:
    book(connect("data", app="shop:app", in_process=True), "R1")
except DefiniteError as error:
    print(error.message)
"""
    (tmp_path / "house").mkdir()
    (tmp_path / "shop.py").write_text(SHOP)
    (tmp_path / "house/__init__.py").touch()
    (tmp_path / "house/unused.py").touch()
    (tmp_path / "house/rules.py").write_text("from .rooms import ROOM")
    (tmp_path / "house/rooms.py").write_text("ROOM = 'R1'")
    assert run_script(tmp_path, program).stdout == ""
    assert [path.is_symlink() for path in (tmp_path / "data").rglob("unused.py")] == [True]
    (tmp_path / "house/rooms.py").write_text("ROOM = 'attic'")
    assert "would change open transaction" in run_script(tmp_path, program).stdout


@pytest.mark.parametrize("in_process", [True, False])
@pytest.mark.parametrize(
    ("arguments", "problem"),
    [
        ({"data": app}, r"data: must be a directory or .*; got App\. Pass the app as app="),
        ({"data": None}, "data: must be a directory or a PostgreSQL URL; got NoneType$"),
        ({"settings": {"shards": 2}}, r"settings: must be a Settings .*; got dict"),
        ({"settings": Settings}, r"settings: must be a Settings .*; got the class"),
        ({"app": "json"}, "app: 'json' names only a module: write .*, such as json:app"),
    ],
)
def test_a_wrong_argument_is_named(
    tmp_path: Path, arguments: dict, problem: str, in_process: bool
) -> None:
    with pytest.raises(DefiniteError, match=f"E_CONFIG: {problem}"):
        connect(**{"data": tmp_path / "data", "app": app} | arguments, in_process=in_process)
    assert not (tmp_path / "data").exists()


def test_an_operator_needs_a_client_and_not_a_directory() -> None:
    with pytest.raises(DefiniteError, match=r"client: must be the Client .*; got str"):
        Operator("orders")


def test_a_command_tells_an_unused_directory_from_a_stopped_deployment(tmp_path: Path) -> None:
    with pytest.raises(IndefiniteError, match="none has ever run there: check the location"):
        attach(tmp_path)
    connect(tmp_path, app=app, in_process=True).close()
    with pytest.raises(IndefiniteError, match=r"start one \(`raytx up`\), or run your program$"):
        attach(tmp_path)


def test_the_pytest_fixture_checks_its_settings_too(raytx_connect) -> None:
    with pytest.raises(DefiniteError, match="settings: must be a Settings"):
        raytx_connect(app, {"shards": 2})
