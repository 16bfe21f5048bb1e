"""Starts and stops a supervisor from another process, for `raytx up` and `raytx down`."""

import json
import os
import signal
import subprocess
import sys
from collections.abc import Callable
from contextlib import ExitStack, suppress
from pathlib import Path
from typing import TextIO

import msgspec

from raytx.orchestrator.core.settings import Settings
from raytx.orchestrator.deploy.gateway_client import ask
from raytx.orchestrator.deploy.leftovers import clean_up
from raytx.orchestrator.deploy.record import KILL_S_MAX, STOP_S_MAX
from raytx.orchestrator.deploy.supervisor.ray_environment import supervisor_environment
from raytx.orchestrator.errors import DefiniteError, ErrorCode, IndefiniteError, unreachable_error
from raytx.orchestrator.import_path import import_path
from raytx.orchestrator.storage.place import DeploymentRecord, Place
from raytx.orchestrator.storage.processes import ask_to_end, end_process, is_local

USERS_S_MAX = 2.0
LOG_BYTES_MAX = 10 * 1024 * 1024
_TAIL_LINES = 5

Supervisor = subprocess.Popen[bytes]


def bring_up(
    place: Place,
    app_path: str,
    settings: Settings,
    *,
    address: str | None = None,
    dashboard: bool = True,
    foreground: bool = False,
    embedded: bool = False,
    code: str = "",
    working_dir: str = "",
    progress: Callable[[str], None] = lambda _: None,
) -> tuple[DeploymentRecord, Supervisor]:
    """Start a supervisor and wait until its deployment serves; see its options in `supervisor`.

    The supervisor outlives this process and logs to `DIR/logs/keeper.log`. With `foreground`, it
    shares this terminal and logs to stderr instead.

    Raises:
        DefiniteError: E_DATA_DIR, E_DATA_DIR_IN_USE, E_CONFIG, E_STORE_REFUSED; nothing runs.
        IndefiniteError: E_UNREACHABLE if the deployment did not start.
    """
    place.prepare()
    command = supervisor_command(
        data=place.path,
        app=app_path,
        settings=settings.model_dump_json(),
        working_dir=working_dir,
        dashboard=dashboard,
        address=address,
        embedded=embedded,
        code=code,
    )
    supervisor, reading = _start(command, place, foreground=foreground)
    try:
        with os.fdopen(reading, encoding="utf-8") as pipe:
            _await_serving(pipe, supervisor, place, progress, foreground=foreground)
    except BaseException:
        _give_up(supervisor)
        raise
    record = place.running()
    if record is None:
        raise unreachable_error(f"the deployment on {place.data} stopped right after it started")
    return record, supervisor


def supervisor_command(**options: object) -> list[str]:
    """Return a supervisor's command line; options with a false value are left out."""
    command = [sys.executable, "-m", "raytx.orchestrator.deploy.supervisor"]
    for name, value in options.items():
        if value:
            command += [f"--{name.replace('_', '-')}", *([] if value is True else [str(value)])]
    return command


def bring_down(place: Place, progress: Callable[[str], None] = lambda _: None) -> bool:
    """Stop a deployment, or clean up after a killed one; return whether there was either.

    Raises:
        DefiniteError: E_DATA_DIR_IN_USE if it is embedded, or another process is starting one.
        IndefiniteError: E_UNREACHABLE if the cluster of a killed supervisor does not answer.
    """
    record = place.running()
    if record is not None and (record.on_cluster or not is_local(record.owner)):
        from raytx.orchestrator.deploy.remote_control import stop_remotely  # noqa: PLC0415 - psycopg is an extra

        refuse_embedded(place, record)
        stop_remotely(place, progress)
        return True
    if record is not None:
        _end_supervisor(place, record, progress)
    if not place.path.is_dir():
        return False
    lock = place.lock()
    try:
        left = clean_up(place)
        if left is not None and not left.own_head and left.address:
            from raytx.orchestrator.deploy.supervisor.ray_head import remove_actors  # noqa: PLC0415 - Ray takes a second to import

            remove_actors(left)
    finally:
        lock.release()
    return record is not None or left is not None


def refuse_embedded(place: Place, record: DeploymentRecord) -> None:
    """Raise E_DATA_DIR_IN_USE for an embedded deployment, naming the programs that use it."""
    if record.keeper:
        return
    (answer,) = (
        ask(record.gateway, [("users", 0)], USERS_S_MAX) if record.gateway is not None else (None,)
    )
    pids = ", ".join(map(str, msgspec.msgpack.decode(answer))) if answer is not None else ""
    raise DefiniteError(
        ErrorCode.DATA_DIR_IN_USE,
        f"the deployment on {place.data} was started by a program, and ends with the last one "
        f"that uses it: end these programs{pids and f' (pid {pids})'}",
    )


def forward_signals(supervisor: Supervisor) -> int:
    """Forward SIGTERM and SIGINT to a supervisor until it ends; returns its exit code."""
    for number in (signal.SIGTERM, signal.SIGINT):
        signal.signal(number, lambda *_: supervisor.terminate())
    return supervisor.wait()


def _start(command: list[str], place: Place, *, foreground: bool) -> tuple[Supervisor, int]:
    """Return the new process, and the reading end of the pipe that it reports to."""
    entries = [*import_path(), *os.environ.get("PYTHONPATH", "").split(os.pathsep)]
    environment = supervisor_environment(os.environ, own_head="--address" not in command) | {
        "PYTHONPATH": os.pathsep.join(dict.fromkeys(entry for entry in entries if entry))
    }
    with ExitStack() as always, ExitStack() as on_failure:
        reading, writing = os.pipe()
        always.callback(os.close, writing)
        on_failure.callback(os.close, reading)
        log = None
        if not foreground:
            log = os.open(_log_path(place), os.O_WRONLY | os.O_APPEND | os.O_CREAT, 0o600)
            always.callback(os.close, log)
        supervisor = subprocess.Popen(  # noqa: S603 - this interpreter, this package
            [*command, "--report-fd", str(writing)],
            env=environment,
            pass_fds=(writing,),
            stdin=subprocess.DEVNULL,
            stdout=log,
            stderr=log,
            start_new_session=not foreground,
        )
        on_failure.pop_all()
    return supervisor, reading


def _log_path(place: Place) -> Path:
    path = place.path / "logs" / "keeper.log"
    path.parent.mkdir(mode=0o700, exist_ok=True)
    if path.is_file() and path.stat().st_size > LOG_BYTES_MAX:
        path.replace(path.with_suffix(".log.1"))
    return path


def _await_serving(
    pipe: TextIO,
    supervisor: Supervisor,
    place: Place,
    progress: Callable[[str], None],
    *,
    foreground: bool,
) -> None:
    for message in map(json.loads, pipe):
        if "progress" in message:
            progress(message["progress"])
        elif "error" in message:
            with suppress(subprocess.TimeoutExpired):
                # The supervisor is cleaning up
                supervisor.wait(STOP_S_MAX)
            kind = DefiniteError if message["definite"] else IndefiniteError
            raise kind(message["error"], message["message"])
        elif "serving" in message:
            return
    code = supervisor.wait()
    why = "" if foreground else f"; the end of {_log_path(place)}: {_tail(_log_path(place))}"
    raise unreachable_error(f"the supervisor ended with exit code {code} before it served{why}")


def _tail(path: Path) -> str:
    lines = path.read_text(encoding="utf-8", errors="replace").splitlines()
    return " | ".join(lines[-_TAIL_LINES:])


def _give_up(supervisor: Supervisor) -> None:
    """Stop a supervisor that failed to start or is no longer wanted; it cleans up itself."""
    supervisor.terminate()
    try:
        supervisor.wait(STOP_S_MAX)
    except subprocess.TimeoutExpired:
        supervisor.kill()
        supervisor.wait()


def _end_supervisor(
    place: Place, record: DeploymentRecord, progress: Callable[[str], None]
) -> None:
    refuse_embedded(place, record)
    progress(f"stopping supervisor {record.owner.pid}")
    if not ask_to_end(record.owner, STOP_S_MAX):
        progress(f"supervisor {record.owner.pid} does not exit: killing it")
        end_process(record.owner, KILL_S_MAX)
