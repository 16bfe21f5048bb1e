"""The supervisor, which owns a deployment's Ray head and holds the lock of the data directory.

If the head loses its GCS, its raylet or its sockets, the supervisor stops everything and
re-executes itself with the same pid and data. If the supervisor crashes, `guardian` replaces it.

The supervisor can join and leave a user's cluster, but never repairs such a cluster. The supervisor
of an embedded deployment (`connect`) exits when the last program that uses the deployment is gone.
For PostgreSQL on a joined cluster, see `cluster`, and for `--listen`, see `replica`.
`raytx up --in-process` needs no such process; see `one_process`.

If its data directory is deleted, the supervisor stops the deployment within seconds. A program
with `connect(in_process=True)` does not, so it must be ended by hand before a restore.
"""

from __future__ import annotations

import argparse
import os
import signal
import sys
import threading
import time
import traceback
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, closing, contextmanager, suppress
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, NoReturn

from raytx.app_code.import_path import (
    CODE_PATH,
    join_paths,
    leave_deleted_folder,
    named_import_path,
)
from raytx.definitions.settings import Settings
from raytx.deploy.code_copy import (
    CodeCopier,
    DeployedCode,
    entries_of,
    read_code,
    remove_other_code,
)
from raytx.deploy.databases.open_votes import finish_votes
from raytx.deploy.launch import Supervision
from raytx.deploy.processes.child_process import Reporter
from raytx.deploy.processes.foreground import die_with_parent
from raytx.deploy.processes.guardian import SERVING_SIGNAL, STABLE_S, backoff_s
from raytx.deploy.processes.ray_logs import limit_logs, session_of
from raytx.deploy.record import log_serving
from raytx.deploy.reloads.reload_requests import RELOAD_SIGNAL, note_answered, wanted_code
from raytx.deploy.replicas.folder import ReplicaFolder
from raytx.deploy.start_stop import Listening, supervisor_command
from raytx.deploy.supervisor.endings import EXIT_FAILED, Stopped, report_failure, stop_on_signals
from raytx.errors import IndefiniteError, RaytxError, config_error
from raytx.orchestrator.transaction_log.reader import wait_until_finished
from raytx.storage.engines import place_at
from raytx.storage.place import DeploymentRecord, DirectoryLock, Place
from raytx.storage.processes import ProcessId, identify, open_pidfd, wait_for_end
from raytx.telemetry.event_log import SUPERVISOR, configure_logging, log_event
from raytx.telemetry.log_rotation import rotate_if_full, supervisor_log

if TYPE_CHECKING:
    from raytx.deploy.supervisor.deployment import HostedDeployment

# While the database is unavailable, the delay between starts stops growing after this many
# failures.
AWAY_FAILURES = 3
# How long to wait for the services to apply decided transactions. Any that remain are finished at
# the next start.
FINISH_S_MAX = 5.0
# How often the supervisor checks that the head's sockets still exist.
SOCKETS_CHECK_S = 1.0
# How long a stop waits for a reload to be cancelled.
CANCEL_S_MAX = 10.0


def main(arguments: Sequence[str] | None = None) -> int:
    """Run a deployment until SIGTERM or SIGINT; returns the exit code."""
    options = _parse(arguments)
    if options.parent:
        die_with_parent(options.parent)
    stop_on_signals()
    reporter = Reporter(options.report_fd)
    try:
        return _run(options, reporter)
    except Stopped:
        return 0
    except RaytxError as error:
        return report_failure(reporter, error)
    except Exception:
        # An import or a class definition turns the `Stopped` that interrupts it into another error.
        if not Stopped.was_raised:
            raise
    return 0


def _run(options: argparse.Namespace, reporter: Reporter) -> int:
    if options.failures:
        time.sleep(backoff_s(options.failures))
    place = place_at(options.data)
    rotate_if_full(supervisor_log(place.path))
    if options.crash and options.lock_fd is None:
        last = place.record()
        # The data has been deleted, or its deployment stopped or taken over, since the crash.
        if last is None or last.guardian is None or last.guardian != _guardian(options):
            return 0
        options.code = last.code
    place.prepare()
    if options.listen:
        _replicate(place, options, reporter)
    # Take the lock before doing anything slow, so that if several supervisors start together,
    # all but one fail immediately.
    lock = place.lock(options.lock_fd)
    if place.is_shared and options.address and not options.embedded:
        from raytx.deploy.supervisor.cluster import supervise_cluster  # noqa: PLC0415 - psycopg is an extra

        return supervise_cluster(place, options, reporter, partial(report_failure, reporter))
    _supervise(place, lock, options, reporter)
    return 0


def _replicate(place: Place, options: argparse.Namespace, reporter: Reporter) -> NoReturn:
    folder = ReplicaFolder(place.path)
    settings = Settings.model_validate_json(options.settings)
    configure_logging(SUPERVISOR, options.data, settings.log_level)
    reporter.progress("importing Ray and the app")
    code = _deployed_code(options, place.path)
    from raytx.deploy.supervisor.replica import Replica  # noqa: PLC0415 - psycopg is an extra
    from raytx.deploy.supervisor.replica_on_ray import RayActors  # noqa: PLC0415 - `_deployed_code` has imported Ray

    await_crash = partial(_await_crash, unused=None, data_dir=place.path)
    actors = partial(RayActors, place, await_crash, dashboard=options.dashboard)
    listening = Listening(
        options.listen, options.certificate, options.private_key, options.advertise
    )
    replica = Replica(
        place, options.app, settings, listening, code, reporter=reporter, make_actors=actors
    )
    replica.run(folder)


def _supervise(
    place: Place, lock: DirectoryLock, options: argparse.Namespace, reporter: Reporter
) -> None:
    settings = Settings.model_validate_json(options.settings)
    configure_logging(SUPERVISOR, options.data, settings.log_level)
    if options.crash:
        log_event("restarting", level="WARNING", message=options.crash)
    reporter.progress("importing Ray and the app")
    code = _deployed_code(options, place.path)
    from raytx.deploy.supervisor.deployment import start_deployment  # noqa: PLC0415 - `_deployed_code` has imported it

    # A stop or restart has ended any earlier reload. The signal of a new request may have been
    # ignored, so the first look for one does not wait for a signal.
    note_answered(place.path)
    unused = os.eventfd(0) if options.embedded else None
    reload = os.eventfd(1)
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
                supervision=_supervision(options, code, unused),
                progress=reporter.progress,
            )
        except RaytxError as error:
            _retry_start(options, place, lock, code, error)
            raise
        stack.callback(_end, deployment)
        began_s = time.monotonic()
        with suppress(OSError):
            remove_other_code(place.path, code.digest, deployment.record.previous_code)
        stack.callback(_Reloads(deployment, place, reload).close)
        with _restarting_after_errors(deployment.record):
            _announce(deployment.record, options, reporter)
            deployment.start_dashboard()
            is_deleted = partial(deployment.place.notice_deletion, lock)
            crash = _await_crash(deployment.record, unused, is_deleted, data_dir=place.path)
        if not crash:
            if not deployment.place.is_deleted:
                wait_until_finished(place, FINISH_S_MAX)
            return
        stack.pop_all()
        lock_fd = lock.pass_on()
        log_event("head_lost", level="ERROR", message=f"{crash}: restarting the deployment")
        failures = 1 if time.monotonic() - began_s > STABLE_S else options.failures + 1
        deployment.abandon(crash)
    options.users = " ".join(map(str, deployment.users()))
    options.crash = crash
    _restart(options, lock_fd, deployment.record.code, failures=failures)


def _supervision(
    options: argparse.Namespace, code: DeployedCode, unused: int | None
) -> Supervision:
    return Supervision(
        stays=not options.embedded,
        unused=None if unused is None else partial(os.eventfd_write, unused, 1),
        code=code,
        reload_error=options.reload_error,
        must_stop=partial(signal.pthread_kill, threading.get_ident(), signal.SIGTERM),
        guardian=None if options.embedded else _guardian(options),
        crash=options.crash,
        users=tuple(map(int, options.users.split())),
    )


def _announce(record: DeploymentRecord, options: argparse.Namespace, reporter: Reporter) -> None:
    log_serving(record)
    if options.reload_error:
        log_event("reload_failed", level="WARNING", message=options.reload_error)
    if guardian := _guardian(options):
        os.kill(guardian.pid, SERVING_SIGNAL)
    reporter.result()


@contextmanager
def _restarting_after_errors(record: DeploymentRecord) -> Iterator[None]:
    """Crash on an unexpected error, because a deployment that stops cleanly is not restarted."""
    try:
        yield
    except Exception:
        if record.guardian is None:
            raise
        with suppress(OSError):
            traceback.print_exc()
        os._exit(EXIT_FAILED)


class _Reloads:
    """Carries out a reload whenever the eventfd `asked` is written to.

    Reloads have their own thread, because Ray's calls block if the head is lost, and the main
    thread must then restart the deployment.
    """

    def __init__(self, deployment: HostedDeployment, place: Place, asked: int) -> None:
        self._deployment = deployment
        self._folder = place.path
        self._asked = asked
        self._is_closed = threading.Event()
        self._thread = threading.Thread(target=self._run, name="raytx-reload", daemon=True)
        self._thread.start()

    def close(self) -> None:
        """Cancel a reload in progress."""
        self._is_closed.set()
        os.eventfd_write(self._asked, 1)
        self._thread.join(CANCEL_S_MAX)

    def _run(self) -> None:
        from raytx.deploy.supervisor.handover import reload_deployment  # noqa: PLC0415 - Ray takes a second to import

        # The head's workers have the first copy on their import path for as long as the head runs.
        first = self._deployment.record.code
        while os.eventfd_read(self._asked) and not self._is_closed.is_set():
            # The outcome cannot be written on a full disk, but the next reload must still run.
            with suppress(RaytxError, OSError):
                if not (digest := wanted_code(self._folder)):
                    continue
                reload_deployment(self._deployment, digest, self._is_closed.is_set)
                now = self._deployment.record
                remove_other_code(self._folder, first, now.code, now.previous_code)
            note_answered(self._folder)


def _retry_start(
    options: argparse.Namespace,
    place: Place,
    lock: DirectoryLock,
    code: DeployedCode,
    error: RaytxError,
) -> None:
    """Retry a failed start if the deployment has served before and may be able to recover."""
    # The start failed because the database is unavailable.
    if place.is_shared and options.lock_fd and isinstance(error, IndefiniteError):
        why = options.reload_error
        _restart(options, lock.pass_on(), code.digest, failures=AWAY_FAILURES, reload_error=why)


def _deployed_code(options: argparse.Namespace, data_dir: Path) -> DeployedCode:
    """Make this process and its children import from the named copy of the code, or a new copy."""
    code = read_code(data_dir, options.code) if options.code else None
    if code is None:
        with closing(CodeCopier(data_dir, options.app, named_import_path())) as copying:
            import raytx.deploy.supervisor.deployment  # noqa: F401, PLC0415 - it takes a second, and so does the copy

            code = copying.wait()
        if options.crash and options.code not in ("", code.digest):
            raise config_error(
                f"the copy of the deployed code {options.code} cannot be read, and the app's "
                "files have changed since: deploy those files with `raytx up`"
            )
    os.environ[CODE_PATH] = join_paths(entries_of(data_dir, code))
    return code


def _guardian(options: argparse.Namespace) -> ProcessId | None:
    return identify(options.guardian) if options.guardian == os.getppid() else None


def _await_crash(
    record: DeploymentRecord,
    unused: int | None,
    is_deleted: Callable[[], bool] = lambda: False,
    *,
    data_dir: Path | None = None,
) -> str:
    """Wait until the head fails and return how, or "" if the deployment is to stop.

    Meanwhile, keep the logs within their limits.
    """
    # Without these files, the running actors keep working, but none can be restarted.
    session = session_of(Path(record.temp_dir))
    needed = ("sockets/raylet", "sockets/plasma_store", "logs") if record.temp_dir else ()
    with ExitStack() as stack:
        events = {} if unused is None else {unused: ""}
        for name, pid in record.servers.items():
            fd = open_pidfd(pid)
            stack.callback(os.close, fd)
            events[fd] = f"{name} exited"
        while not (ready := wait_for_end(events, SOCKETS_CHECK_S)):
            if Stopped.was_raised or is_deleted():
                return ""
            if not all((session / name).exists() for name in needed):
                return f"Ray's files in the temporary directory {record.temp_dir} were deleted"
            if data_dir is not None:
                rotate_if_full(supervisor_log(data_dir))
            if record.temp_dir:
                limit_logs(session / "logs")
        return events[ready[0]]


def _end(deployment: HostedDeployment) -> None:
    # A supervisor that is killed from here on is not restarted.
    with suppress(RaytxError):
        deployment.write(guardian=None)
    if not deployment.place.is_deleted:
        finish_votes(deployment.place, deployment.record)
    deployment.stop()
    log_event("stopped", status="stopped")


def _restart(options: argparse.Namespace, lock: int, code: str, **more: object) -> NoReturn:
    names = ("data", "app", "settings", "dashboard", "embedded", "address", "guardian", "crash")
    kept = {name: getattr(options, name) for name in names}
    # The signal stays ignored until a deployment runs again.
    signal.signal(RELOAD_SIGNAL, signal.SIG_IGN)
    command = supervisor_command(**kept, lock_fd=str(lock), code=code, users=options.users, **more)
    leave_deleted_folder()
    os.execv(sys.executable, command)  # noqa: S606 - itself


def _parse(arguments: Sequence[str] | None) -> argparse.Namespace:
    parser = argparse.ArgumentParser(
        prog="python -m raytx.deploy.supervisor", description="Runs a deployment; see `raytx up`."
    )
    parser.add_argument("--data", type=Path, required=True)
    parser.add_argument("--app", required=True)
    parser.add_argument("--settings", default="{}", help="JSON")
    parser.add_argument("--address", help="the address of a Ray cluster to join")
    parser.add_argument("--working-dir", default="", help="folder with the code for a cluster")
    parser.add_argument("--listen", default="", help="the HOST:PORT of this instance")
    parser.add_argument("--advertise", default="", help="the HOST:PORT for its clients")
    parser.add_argument("--certificate", type=Path)
    parser.add_argument("--private-key", type=Path)
    parser.add_argument("--dashboard", action="store_true")
    parser.add_argument(
        "--embedded", action="store_true", help="exit when the last user disconnects"
    )
    parser.add_argument(
        "--code", default="", help="the copy of the code to run; by default a new copy is made"
    )
    parser.add_argument("--reload-error", default="", help="why the last `raytx reload` failed")
    parser.add_argument(
        "--lock-fd", type=int, help="the file descriptor that holds the data directory's lock"
    )
    parser.add_argument("--guardian", type=int, help="the pid of this process's guardian")
    parser.add_argument("--parent", type=int, help="the pid of `raytx up --foreground`")
    parser.add_argument("--crash", default="", help="how the previous run ended, if it crashed")
    parser.add_argument("--users", default="", help="the pids of the previous run's users")
    parser.add_argument("--report-fd", type=int)
    parser.add_argument(
        "--failures", type=int, default=0, help="the number of consecutive failed starts"
    )
    return parser.parse_args(arguments)


if __name__ == "__main__":
    sys.exit(main())
