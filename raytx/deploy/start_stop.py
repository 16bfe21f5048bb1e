"""Starts and stops a supervisor from another process, for `raytx up` and `raytx down`."""

import os
import signal
import subprocess
import sys
from collections.abc import Callable
from contextlib import ExitStack, suppress
from functools import partial
from pathlib import Path
from typing import BinaryIO, NamedTuple

import msgspec

from raytx.app_code.import_path import import_path, named_import_path
from raytx.application.app import not_importable
from raytx.definitions.settings import Settings
from raytx.deploy.gateway_client import ask
from raytx.deploy.processes import guardian
from raytx.deploy.processes.child_process import Child, python_path, read_result, start_child
from raytx.deploy.processes.foreground import Foreground
from raytx.deploy.processes.leftovers import clean_up, may_be_of_original, may_have_left_actors
from raytx.deploy.processes.ray_environment import supervisor_environment
from raytx.deploy.processes.ray_logs import keep_logs
from raytx.deploy.record import KILL_S_MAX, STOP_S_MAX, poll, refuse_other_container
from raytx.errors import DefiniteError, ErrorCode, IndefiniteError, RaytxError, unreachable_error
from raytx.patience import stretched
from raytx.storage.place import DeploymentRecord, Place, directory_errors
from raytx.storage.processes import ask_to_end, end_process, is_alive, is_local
from raytx.storage.system import require_ray_support
from raytx.telemetry.event_log import OUTPUT_SOCKET
from raytx.telemetry.log_rotation import supervisor_log

USERS_S_MAX = 2.0
_TAIL_LINES = 5


class Listening(NamedTuple):
    """The HOST:PORT of a replica, the files for its TLS, and the HOST:PORT for its clients."""

    listen: str
    certificate: Path | None = None
    private_key: Path | None = None
    advertise: str | None = None


def bring_up(
    place: Place,
    app_path: str,
    settings: Settings,
    *,
    address: str | None = None,
    dashboard: bool = True,
    foreground: Foreground | None = None,
    embedded: bool = False,
    code: str = "",
    working_dir: str = "",
    listening: Listening | None = None,
    progress: Callable[[str], None] = lambda _: None,
) -> tuple[DeploymentRecord, Child]:
    """Start a supervisor, and wait until its deployment is serving.

    The options are described in `supervisor`.

    The supervisor outlives this process and logs to `DIR/logs/keeper.log`. With `foreground`, the
    supervisor ends with this process and logs to its stderr instead. The returned process is the
    supervisor's `guardian`, if it has one.

    Raises:
        DefiniteError: E_DATA_DIR, E_DATA_DIR_IN_USE, E_CONFIG, E_STORE_REFUSED; nothing runs.
        IndefiniteError: E_UNREACHABLE if the deployment did not start.
    """
    require_ray_support()
    if not app_path:
        raise not_importable()
    place.prepare()
    if not embedded:
        end_restarts(place, progress)
    command = supervisor_command(
        data=place.path,
        app=app_path,
        settings=settings.model_dump_json(),
        working_dir=working_dir,
        dashboard=dashboard,
        address=address,
        embedded=embedded,
        code=code,
        parent=foreground and os.getpid(),
        **(listening._asdict() if listening else {}),
    )
    # Restarts are left to a service manager in the foreground, and to standbys on a cluster.
    if foreground or (place.is_shared and address and not embedded):
        command.append("--report-fd")
    else:
        mode = guardian.DETACH if embedded else guardian.RESTART
        command = [sys.executable, "-I", "-S", guardian.__file__, mode, *command]
    supervisor, pipe = _start(command, place, foreground)
    if foreground:
        foreground.adopt(supervisor)
    if not _await_serving(supervisor, pipe, progress):
        raise unreachable_error(_early_exit(supervisor, place, quotes_log=not foreground))
    # A standby exits by itself if `raytx down` has come first.
    record = place.record() if listening else place.running()
    if record is None:
        raise unreachable_error(f"the deployment on {place.data} stopped right after it started")
    return record, supervisor


def end_restarts(place: Place, progress: Callable[[str], None]) -> None:
    """Stop a deployment on this machine that has crashed and is not serving again yet."""
    last = place.running()
    if (
        last
        and last.crash
        and last.state == "starting"
        and last.guardian
        and is_local(last.guardian)
    ):
        progress("replacing the deployment that is restarting after a crash")
        _stop_here(last, progress)


def supervisor_command(**options: object) -> list[str]:
    """Return a supervisor's command line; options with a false value are left out."""
    command = [sys.executable, "-m", "raytx.deploy.supervisor"]
    for name, value in options.items():
        if value:
            command += [f"--{name.replace('_', '-')}", *([] if value is True else [str(value)])]
    return command


def bring_down(
    place: Place, progress: Callable[[str], None] = lambda _: None, *, cluster_is_gone: bool = False
) -> bool:
    """Stop a deployment, or clean up after a deployment that was killed.

    Returns False if there was nothing to do. With `cluster_is_gone`, the actors that a killed
    supervisor had on a cluster are forgotten instead of removed.

    Raises:
        DefiniteError: E_DATA_DIR_IN_USE if the deployment is embedded, or another process keeps
            the data locked; E_CONFIG if the deployment runs in another container.
        IndefiniteError: E_UNREACHABLE if the cluster of a killed supervisor does not answer.
    """
    record = place.running()
    if record is None and place.is_lent():
        return False
    with directory_errors(place.path):
        may_be_starting = record is None and place.path.is_dir() and place.is_taken()
    if may_be_starting:
        progress("waiting for the process that has locked the data")
        record = poll(place.running, lambda now: bool(now) or not place.is_taken(), STOP_S_MAX)
    if record is not None:
        refuse_other_container(place, record)
        refuse_embedded(place, record)
        if record.on_cluster or not is_local(record.owner):
            from raytx.deploy.remote_control import stop_remotely  # noqa: PLC0415 - psycopg is an extra

            stop_remotely(place, progress)
            return True
        _stop_here(record, progress)
    if not place.path.is_dir():
        return False
    lock = place.lock()
    try:
        last = place.record()
        # Only the record names the actors, so it must outlast a failure to remove them.
        if last is not None and may_have_left_actors(last) and not cluster_is_gone:
            _remove_actors(place, last)
        left = clean_up(place)
    finally:
        lock.release()
    return record is not None or left is not None


def _remove_actors(place: Place, last: DeploymentRecord) -> None:
    from raytx.deploy.processes import ray_head  # noqa: PLC0415 - Ray takes a second to import

    try:
        with ExitStack() as stack:
            if may_be_of_original(place, last):
                ray_head.join(last.address, None)
                stack.callback(ray_head.leave)
                if ray_head.serves_other_data(place, last):
                    return
            ray_head.remove_actors(last)
    except IndefiniteError as error:
        raise unreachable_error(
            f"{error.message}. The deployment's actors may still run there, so run `raytx down` "
            "again when the cluster can be reached. If the cluster no longer exists, run "
            "`raytx down --cluster-is-gone`"
        ) from None


def _stop_here(record: DeploymentRecord, progress: Callable[[str], None]) -> None:
    """Stop a supervisor on this machine through its guardian, which then starts no other."""
    progress(f"stopping supervisor {record.owner.pid}")
    processes = [process for process in (record.guardian, record.owner) if process]
    if not all(ask_to_end(process, STOP_S_MAX) for process in processes):
        progress(f"supervisor {record.owner.pid} has not exited: killing it")
        if record.guardian and is_alive(record.guardian):
            _kill_group(record.guardian.pid)
        for process in processes:
            end_process(process, stretched(KILL_S_MAX))


def _kill_group(leader: int) -> None:
    with suppress(ProcessLookupError):
        os.killpg(leader, signal.SIGKILL)


def refuse_embedded(place: Place, record: DeploymentRecord) -> None:
    """Raise E_DATA_DIR_IN_USE for an embedded deployment, naming the programs that use it."""
    if record.keeper:
        return
    (answer,) = ask(record.gateway, [("users", 0)], stretched(USERS_S_MAX))
    pids = ", ".join(map(str, msgspec.msgpack.decode(answer))) if answer is not None else ""
    which = f" (pid {pids})" if pids else ""
    raise DefiniteError(
        ErrorCode.DATA_DIR_IN_USE,
        f"the deployment on {place.data} was started by a program, and stops when the last "
        f"program that uses it exits: stop those programs{which}",
    )


def _start(
    command: list[str], place: Place, foreground: Foreground | None
) -> tuple[Child, BinaryIO]:
    environment = supervisor_environment(os.environ, own_head="--address" not in command)
    environment["PYTHONPATH"] = python_path([*import_path(), *named_import_path()])
    if foreground:
        relay = foreground.output
        environment |= relay.variables
        return start_child(command, environment, stdout=relay.pipe, stderr=relay.pipe)
    # This program may itself belong to a deployment that runs in the foreground.
    environment.pop(OUTPUT_SOCKET, None)
    with open(_log_path(place), "ab", opener=partial(os.open, mode=0o600)) as log:
        return start_child(command, environment, stdout=log, stderr=log, start_new_session=True)


def _await_serving(supervisor: Child, pipe: BinaryIO, progress: Callable[[str], None]) -> bool:
    """Wait until the supervisor is serving, or raise the error that it reports.

    Returns False if the supervisor exits without reporting anything.
    """
    try:
        with pipe:
            return read_result(pipe, progress) is not None
    except BaseException as error:
        # A supervisor that has reported an error is already cleaning up.
        if not isinstance(error, RaytxError):
            supervisor.terminate()
        try:
            supervisor.wait(stretched(STOP_S_MAX))
        except subprocess.TimeoutExpired:
            _kill_group(supervisor.pid)
        supervisor.kill()
        supervisor.wait()
        raise


def _early_exit(supervisor: Child, place: Place, *, quotes_log: bool) -> str:
    """Wait for a supervisor that has failed to start, keep Ray's logs, and describe the failure."""
    status = supervisor.wait()
    why = _end_of_log(place) if quotes_log else ""
    # Ray ends every connected process when its raylet fails.
    if (left := place.record()) and left.temp_dir and place.running() is None:
        why += keep_logs(Path(left.temp_dir), place.path)
    return f"the supervisor exited with code {status} before it began serving{why}"


def _end_of_log(place: Place) -> str:
    path = _log_path(place)
    lines = path.read_text(encoding="utf-8", errors="replace").splitlines()
    return f"; the end of {path}: {' | '.join(lines[-_TAIL_LINES:])}"


def _log_path(place: Place) -> Path:
    path = supervisor_log(place.path)
    path.parent.mkdir(mode=0o700, exist_ok=True)
    return path
