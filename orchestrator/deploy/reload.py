"""Deploys new code to a running deployment, as `raytx reload` does.

This process copies and checks the code, and then asks the supervisor to hand the deployment over to
the copy; see `supervisor.handover`. From then on, the reload does not depend on this process.
"""

import os
import signal
import tempfile
import time
from collections.abc import Callable, Sequence
from contextlib import closing, suppress
from pathlib import Path

from raytx.orchestrator.deploy.check_process import Checker, Release, release_of
from raytx.orchestrator.deploy.code_copy import CodeCopier, DeployedCode, fetch_code
from raytx.orchestrator.deploy.obstacles import WAIT_S_MAX, Obstacle, refuse
from raytx.orchestrator.deploy.record import (
    POLL_S,
    RELOAD_S_MAX,
    still_reloading,
    wait_for_deployment,
)
from raytx.orchestrator.errors import DefiniteError, ErrorCode, config_error, unreachable_error
from raytx.orchestrator.import_path import CODE_FOLDER, import_path
from raytx.orchestrator.runtime.app import not_importable
from raytx.orchestrator.storage.place import DeploymentRecord, Place
from raytx.orchestrator.storage.processes import is_alive, is_local
from raytx.orchestrator.wire.runs import of_start

RELOAD_SIGNAL = signal.SIGUSR1
# This file is stored next to the copies of the code. It names the copy that a reload has requested,
# until the supervisor has answered the request.
_WANTED = "wanted"


def reload_code(
    place: Place,
    progress: Callable[[str], None] = lambda _: None,
    working_dir: str = "",
    *,
    previous: bool = False,
) -> DeploymentRecord | None:
    """Deploy the app's current code, or the `previous` code. Return None if the code is unchanged.

    On a cluster, `working_dir` is the folder with the code. By default, the previous folder is
    used.

    Raises:
        DefiniteError: E_CONFIG if the new code was refused or failed to start. The old code is
            running, unless the message says otherwise.
        IndefiniteError: E_UNREACHABLE if no deployment runs at the data location, or the deployment
            did not finish the reload.
    """
    record = wait_for_deployment(place)
    _refuse_unless_reloadable(place, record)
    entries = import_path() if record.on_cluster else record.app_path
    if previous:
        wanted = _previous_code(place, record)
    else:
        progress("copying the app's code")
        wanted = _copy(place.path, record.app, entries, _cluster_folder(place, record, working_dir))
    # Code that is installed on a cluster's nodes cannot be compared from here.
    if wanted.digest == record.code and (wanted.files or not record.on_cluster):
        return None
    _check(place, release_of(place.path, record.app, wanted), entries, progress)
    progress("starting the new code beside the old")
    if record.on_cluster:
        from raytx.orchestrator.deploy.remote_control import reload_cluster  # noqa: PLC0415 - psycopg is an extra

        found = reload_cluster(place, wanted)
    else:
        found = _reload_here(place, record, wanted)
    if found.reload_error:
        raise config_error(found.reload_error)
    if found.code != wanted.digest:
        raise config_error(
            "a restart or another reload has interrupted this one, and other code is running: run "
            "`raytx reload` again"
        )
    return found


def check_reload(
    place: Place,
    progress: Callable[[str], None] = lambda _: None,
    working_dir: str = "",
    *,
    previous: bool = False,
) -> bool:
    """Refuse the code if `reload_code` would, and return whether it differs from the deployed code.

    Nothing is changed, and the deployment need not run, nor be on this machine. `working_dir` is
    the folder with the code. By default, the folders of the deployed code are used.
    """
    record = place.record()
    if record is None:
        raise config_error(
            f"no deployment has ever run on {place.data}: check the location (--data)"
        )
    if not record.app:
        raise not_importable()
    place.prepare()
    entries = [working_dir] if working_dir else [*record.app_path, *import_path()]
    with tempfile.TemporaryDirectory(prefix="raytx-check-") as scratch:
        if previous:
            folder, wanted = place.path, _previous_code(place, record)
        else:
            folder, shipped = Path(scratch), _cluster_folder(place, record, working_dir)
            wanted = _copy(folder, record.app, entries, shipped)
        _check(place, release_of(folder, record.app, wanted), entries, progress)
    return wanted.digest != record.code


def wanted_code(data_dir: Path) -> str:
    """Return the digest of the code that `raytx reload` is waiting for, or ""."""
    try:
        return (data_dir / CODE_FOLDER / _WANTED).read_text(encoding="utf-8")
    except FileNotFoundError:
        return ""


def note_answered(data_dir: Path, digest: str) -> None:
    """Tell `raytx reload` that the record has its outcome, unless another reload is waiting."""
    if wanted_code(data_dir) == digest:
        with suppress(OSError):
            (data_dir / CODE_FOLDER / _WANTED).unlink()


def _refuse_unless_reloadable(place: Place, record: DeploymentRecord) -> None:
    if record.in_process:
        raise config_error(
            f"the deployment on {place.data} runs inside process {record.owner.pid}: restart that "
            "program to run new code"
        )
    if not (record.on_cluster or is_local(record.owner)):
        raise config_error(
            f"the deployment on {place.data} runs on {record.host}: run the reload on that host"
        )
    if fetch_code(place, record.code) is None:
        raise config_error(
            f"the deployment on {place.data} has no copy of its code: use `raytx down` and "
            "`raytx up` instead"
        )


def _previous_code(place: Place, record: DeploymentRecord) -> DeployedCode:
    code = fetch_code(place, record.previous_code)
    if code is None or not code.files:
        raise config_error(
            f"--previous: the deployment on {place.data} has no copy of an earlier release: check "
            "out or install that release, and deploy it as usual"
        )
    return code


def _cluster_folder(place: Place, record: DeploymentRecord, working_dir: str) -> str | None:
    """Return the folder that a cluster gets, "" if its nodes have the code, or None elsewhere."""
    before = fetch_code(place, record.code)
    if not (record.on_cluster or (before and before.working_dir)):
        return None
    folder = working_dir or (before.working_dir if before else "")
    if folder and not Path(folder).is_dir():
        raise config_error(
            f"--working-dir: the code came from {folder}, which does not exist on this machine: "
            "name the folder with the new code"
        )
    return folder


def _copy(data_dir: Path, app: str, entries: Sequence[str], folder: str | None) -> DeployedCode:
    with closing(CodeCopier(data_dir, app, entries, folder)) as copying:
        return copying.wait()


def _check(
    place: Place, release: Release, entries: Sequence[str], progress: Callable[[str], None]
) -> None:
    """Raise E_CONFIG with all obstacles, after waiting for those that pass within seconds."""
    with closing(Checker(place, release, entries, progress)) as checker:
        checker.start()
        found = checker.obstacles()
        if place.running() is not None:
            found = checker.wait_out(found, time.monotonic() + WAIT_S_MAX)
        found += checker.migration_obstacles()
        try:
            checker.outline(checks_settings=False)
        except DefiniteError as error:
            if error.code != ErrorCode.CONFIG:
                raise
            found.append(Obstacle(error.message))
    refuse(found)


def _reload_here(place: Place, before: DeploymentRecord, code: DeployedCode) -> DeploymentRecord:
    draft = place.path / CODE_FOLDER / f".{_WANTED}-{os.getpid()}"
    draft.write_text(code.digest, encoding="utf-8")
    draft.replace(draft.with_name(_WANTED))
    if is_alive(before.owner):
        os.kill(before.owner.pid, RELOAD_SIGNAL)
    until_s = time.monotonic() + RELOAD_S_MAX
    while time.monotonic() < until_s and is_alive(before.owner):
        is_answered, record = not wanted_code(place.path), place.running()
        # A supervisor that loses its Ray head starts again without answering.
        if (
            record is not None
            and record.state == "serving"
            and (is_answered or of_start(record.run) != of_start(before.run))
        ):
            return record
        time.sleep(POLL_S)
    if is_alive(before.owner):
        raise still_reloading(place)
    raise unreachable_error(
        f"the deployment on {place.data} stopped during the reload: see {place.path}/logs, and run "
        "`raytx up`"
    )
