"""The supervisor: owns a deployment's Ray head and holds the lock of its data directory.

If the head loses its GCS or raylet, the supervisor stops everything and re-executes itself with the
same pid and data. It joins and leaves a user's cluster, but never repairs it. The supervisor of an
embedded deployment (`connect`) exits when the last program that uses it is gone. For PostgreSQL on
a joined cluster, see `cluster`.

A supervisor of an earlier release re-executes this module, so its name and options must stay.
"""

from __future__ import annotations

import argparse
import json
import os
import signal
import sys
import threading
import time
from collections.abc import Sequence
from contextlib import ExitStack, closing, suppress
from functools import partial
from pathlib import Path
from types import FrameType
from typing import TYPE_CHECKING, Any, NoReturn

from raytx.orchestrator.core.settings import Settings
from raytx.orchestrator.deploy.code_copy import (
    CodeCopier,
    DeployedCode,
    entries_of,
    read_code,
    remove_other_code,
)
from raytx.orchestrator.deploy.reload import RELOAD_SIGNAL, wanted_code
from raytx.orchestrator.deploy.start_stop import supervisor_command
from raytx.orchestrator.errors import DefiniteError, IndefiniteError, RaytxError
from raytx.orchestrator.import_path import CODE_PATH, import_path
from raytx.orchestrator.storage.engines import place_at
from raytx.orchestrator.storage.place import DeploymentRecord, DirectoryLock, Place
from raytx.orchestrator.storage.processes import wait_for_end
from raytx.orchestrator.telemetry.event_log import configure_logging, log_event
from raytx.orchestrator.transaction_log.reader import wait_until_finished

if TYPE_CHECKING:
    from raytx.orchestrator.deploy.supervisor.deployment import HostedDeployment

EXIT_REFUSED, EXIT_FAILED = 2, 3
BACKOFF_S_MAX = 30.0
# While the database is unavailable, the pause between starts stays that after this many failures
AWAY_FAILURES = 2
# How long to wait until the services have applied what is decided; the next start finishes the rest
FINISH_S_MAX = 5.0
# A head that ran this long does not count as a failed start
STABLE_S = 60.0
# Events that the supervisor waits for, beside the end of its head's servers
UNUSED, RELOAD = "unused", "reload"


def main(arguments: Sequence[str] | None = None) -> int:
    """Run a deployment until SIGTERM or SIGINT; returns the exit code."""
    options = _parse(arguments)
    for number in (signal.SIGTERM, signal.SIGINT):
        signal.signal(number, _stop)
    reporter = _Reporter(options.report_fd)
    try:
        if options.failures:
            time.sleep(min(2.0**options.failures, BACKOFF_S_MAX))
        place = place_at(options.data)
        place.prepare()
        # Before anything slow, so that of several supervisors that start at once all but one fail
        # at once
        lock = place.lock(options.lock_fd)
        if place.is_shared and options.address and not options.embedded:
            from raytx.orchestrator.deploy.supervisor.cluster import supervise_cluster  # noqa: PLC0415 - psycopg is an extra

            return supervise_cluster(place, options, reporter.send, partial(_failed, reporter))
        _supervise(place, lock, options, reporter)
    except Stopped:
        return 0
    except RaytxError as error:
        return _failed(reporter, error)
    return 0


def _failed(reporter: _Reporter, error: RaytxError) -> int:
    _ignore_signals()
    log_event("start_failed", level="ERROR", code=error.code, message=error.message)
    is_definite = isinstance(error, DefiniteError)
    reporter.send(error=error.code, message=error.message, definite=is_definite)
    return EXIT_REFUSED if is_definite else EXIT_FAILED


def _supervise(
    place: Place, lock: DirectoryLock, options: argparse.Namespace, reporter: _Reporter
) -> None:
    settings = Settings.model_validate_json(options.settings)
    configure_logging("keeper", options.data, settings.log_level)
    code = _deployed_code(options, place.path)
    from raytx.orchestrator.deploy.supervisor.deployment import Supervision, start_deployment  # noqa: PLC0415 - `_deployed_code` has imported it

    unused, reload = os.eventfd(0) if options.embedded else None, os.eventfd(0)
    signal.signal(RELOAD_SIGNAL, lambda *_: os.eventfd_write(reload, 1))
    with ExitStack() as stack:
        try:
            deployment = start_deployment(
                options.data,
                options.app,
                settings,
                lock=lock,
                address=options.address,
                dashboard=options.dashboard,
                supervision=Supervision(
                    not options.embedded,
                    None if unused is None else partial(os.eventfd_write, unused, 1),
                    code,
                    options.reload_error,
                    partial(signal.pthread_kill, threading.get_ident(), signal.SIGTERM),
                ),
                progress=lambda text: reporter.send(progress=text),
            )
        except RaytxError as error:
            _retry_start(options, place, lock, code, error)
            raise
        stack.callback(_end, deployment)
        _log_serving(deployment.record, options.reload_error)
        remove_other_code(place.path, code.digest)
        reporter.send(serving=deployment.record.namespace)
        reporter.close()
        _start_dashboard(deployment)
        began_s = time.monotonic()
        event = _wait(deployment.record.servers, {UNUSED: unused, RELOAD: reload})
        if event == UNUSED:
            wait_until_finished(place, FINISH_S_MAX)
            return
        stack.pop_all()
        lock_fd = lock.pass_on()
        if event == RELOAD:
            _reload(options, deployment, place, code, lock_fd)
        log_event("head_lost", level="ERROR", message=f"{event} exited: restarting the deployment")
        failures = 1 if time.monotonic() - began_s > STABLE_S else options.failures + 1
        deployment.abandon()
    _restart(options, lock_fd, code.digest, failures=failures)


class Stopped(BaseException):
    """SIGTERM or SIGINT arrived."""


class _Reporter:
    """Sends JSON lines to the process that started the supervisor, until the deployment serves."""

    def __init__(self, fd: int | None) -> None:
        self._fd = fd

    def send(self, **message: Any) -> None:
        if self._fd is not None:
            # The process that started it has stopped reading
            with suppress(OSError):
                os.write(self._fd, json.dumps(message).encode() + b"\n")

    def close(self) -> None:
        if self._fd is not None:
            os.close(self._fd)
            self._fd = None


def _retry_start(
    options: argparse.Namespace,
    place: Place,
    lock: DirectoryLock,
    code: DeployedCode,
    error: RaytxError,
) -> None:
    """Restart after a failed start if the deployment has served before and can again."""
    if options.code_before:
        _restart(options, lock.pass_on(), options.code_before, reload_error=error.message)
    # Its database is unavailable
    if place.is_shared and options.lock_fd and isinstance(error, IndefiniteError):
        _restart(
            options,
            lock.pass_on(),
            code.digest,
            failures=AWAY_FAILURES,
            reload_error=options.reload_error,
        )


def _log_serving(record: DeploymentRecord, reload_error: str) -> None:
    log_event("serving", status="serving", address=record.address, run=record.run)
    if reload_error:
        log_event("reload_failed", level="WARNING", message=reload_error)
    for text in record.warnings:
        log_event("exposed", level="WARNING", message=text)


def _reload(
    options: argparse.Namespace,
    deployment: HostedDeployment,
    place: Place,
    code: DeployedCode,
    lock: int,
) -> NoReturn:
    """Restart everything with the code that was asked for, or else with the old code."""
    asked_to_end = threading.Event()
    for number in (signal.SIGTERM, signal.SIGINT):
        signal.signal(number, lambda *_: asked_to_end.set())
    log_event("reloading", message=f"the deployed code {code.digest} is replaced")
    deployment.stop(again=True)
    if asked_to_end.is_set():
        raise Stopped
    try:
        wanted = wanted_code(place.path)
    except RaytxError as error:
        _restart(options, lock, code.digest, reload_error=error.message)
    _restart(options, lock, wanted.digest, code_before=code.digest)


def _deployed_code(options: argparse.Namespace, data_dir: Path) -> DeployedCode:
    """Make this process and its children import from the named copy, or from a new one."""
    code = read_code(data_dir, options.code) if options.code else None
    if code is None:
        with closing(CodeCopier(data_dir, options.app, import_path())) as copying:
            import raytx.orchestrator.deploy.supervisor.deployment  # noqa: F401, PLC0415 - it takes a second, and so does the copy

            code = copying.wait()
    os.environ[CODE_PATH] = os.pathsep.join(entries_of(data_dir, code))
    return code


def _start_dashboard(deployment: HostedDeployment) -> None:
    try:
        deployment.start_dashboard()
    except RaytxError as error:
        log_event("dashboard_failed", level="WARNING", code=error.code, message=error.message)


def _wait(servers: dict[str, int], events: dict[str, int | None]) -> str:
    """Wait until a server ends or an event's file descriptor is readable; returns its name."""
    with ExitStack() as stack:
        names = {}
        for name, pid in servers.items():
            fd = os.pidfd_open(pid)
            stack.callback(os.close, fd)
            names[fd] = name
        names |= {fd: name for name, fd in events.items() if fd is not None}
        return names[wait_for_end(names)[0]]


def _end(deployment: HostedDeployment) -> None:
    deployment.stop()
    log_event("stopped", status="stopped")


def _restart(
    options: argparse.Namespace,
    lock: int,
    code: str,
    *,
    failures: int = 0,
    code_before: str = "",
    reload_error: str = "",
) -> NoReturn:
    kept = ("data", "app", "settings", "dashboard", "embedded", "address")
    command = supervisor_command(
        **{name: getattr(options, name) for name in kept},
        lock_fd=str(lock),
        code=code,
        failures=failures,
        code_before=code_before,
        reload_error=reload_error,
    )
    # The signal stays ignored until a deployment runs again
    signal.signal(RELOAD_SIGNAL, signal.SIG_IGN)
    os.execv(sys.executable, command)  # noqa: S606 - itself


def _stop(_number: int, _frame: FrameType | None) -> None:
    _ignore_signals()
    raise Stopped


def _ignore_signals() -> None:
    # The process is ending already
    for number in (signal.SIGTERM, signal.SIGINT):
        signal.signal(number, signal.SIG_IGN)


def _parse(arguments: Sequence[str] | None) -> argparse.Namespace:
    parser = argparse.ArgumentParser(
        prog="python -m raytx.orchestrator.deploy.supervisor",
        description="Runs a deployment; see `raytx up`.",
    )
    parser.add_argument("--data", type=Path, required=True)
    parser.add_argument("--app", required=True)
    parser.add_argument("--settings", default="{}", help="JSON")
    parser.add_argument("--address", help="of a Ray cluster to join")
    parser.add_argument("--working-dir", default="", help="folder with the code for a cluster")
    parser.add_argument("--dashboard", action="store_true")
    parser.add_argument(
        "--embedded", action="store_true", help="end with the last program that uses it"
    )
    parser.add_argument(
        "--code", default="", help="the copy of the app's code to run; default: a new copy"
    )
    parser.add_argument(
        "--code-before", default="", help="the copy to run if that one does not start"
    )
    parser.add_argument(
        "--reload-error", default="", help="why the code of the last `raytx reload` does not run"
    )
    parser.add_argument(
        "--lock-fd", type=int, help="file descriptor that holds the data directory's lock"
    )
    parser.add_argument("--report-fd", type=int)
    parser.add_argument("--failures", type=int, default=0, help="starts that failed in a row")
    return parser.parse_args(arguments)


if __name__ == "__main__":
    sys.exit(main())
