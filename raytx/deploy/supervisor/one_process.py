"""`raytx up --in-process`: the command itself supervises the deployment, and runs its actors.

Like any supervisor, it runs a copy of the app's code, and checks new code in child processes. An
actor that fails is reopened. If that is impossible, the process exits, for a service manager to
restart it.
"""

import os
import signal
import threading
import time
from collections.abc import Iterator
from contextlib import closing, contextmanager, suppress
from functools import partial
from typing import Final, NoReturn

from msgspec.structs import replace

from raytx.actors.runtime.service_kinds import leaves_reference_cycles, operations_of
from raytx.app_code.import_path import CODE_PATH, import_path, join_paths, named_import_path
from raytx.application.app import App, load_app, not_importable
from raytx.definitions.settings import Settings
from raytx.deploy.check.app_definitions import definitions_of
from raytx.deploy.check.check_process import check_deploy
from raytx.deploy.code_copy import CodeCopier, DeployedCode, entries_of, read_code
from raytx.deploy.databases.connection_need import Instances, connection_warnings
from raytx.deploy.databases.open_votes import left_by_exit
from raytx.deploy.in_process.actor_group import ActorGroup
from raytx.deploy.in_process.host import Host
from raytx.deploy.input_rules import decimal_context_of
from raytx.deploy.launch import announce_conversion, launches_of
from raytx.deploy.processes.own_command import OwnCommand
from raytx.deploy.replicas.folder import ReplicaFolder
from raytx.deploy.start_stop import Listening, end_restarts
from raytx.deploy.supervisor.endings import EXIT_FAILED, Stopped, report_failure, stop_on_signals
from raytx.errors import RaytxError, unreachable_error
from raytx.runtime.actor import Process, tune_garbage_collector
from raytx.storage.place import Definitions, DeploymentRecord, Place
from raytx.telemetry.error_reports import ErrorReports
from raytx.telemetry.event_log import SUPERVISOR, ProcessSink, configure_logging, log_event
from raytx.telemetry.watchdog import guard_process

_LOOK_S: Final = 1.0


@contextmanager
def leaving_when_stopped(command: OwnCommand) -> Iterator[None]:
    """End this process with the exit code 0 if a stop signal interrupts the start."""
    _hear_signals(command)
    try:
        yield
    except BaseException:
        # An import or a class definition turns the `Stopped` that interrupts it into another error.
        if Stopped.was_raised:
            command.leave(0)
        raise


def run_in_one_process(
    place: Place,
    app_path: str,
    settings: Settings,
    command: OwnCommand,
    *,
    digest: str = "",
    listening: Listening | None = None,
) -> NoReturn:
    """Run a deployment until `Stopped` is raised, and then end this process.

    `digest` names the copy of the code to run. By default, a new copy is made.
    """
    try:
        if not app_path:
            raise not_importable()
        place.prepare()
        end_restarts(place, command.progress)
        if listening is None:
            # Refuse a second start before the slow import.
            place.lock().release()
            code = _load_code(place, app_path, settings, command, digest)
            _OwnHost(place, load_app(app_path), app_path, code, command).run(settings)
        else:
            folder = ReplicaFolder(place.path)
            code = _load_code(place, app_path, settings, command, digest)
            _replicate(place, app_path, settings, listening, code, command=command, folder=folder)
    except RaytxError as error:
        if Stopped.was_raised:
            raise
        command.leave(report_failure(command, error))
    command.leave(0)


def _hear_signals(command: OwnCommand) -> None:
    stop_on_signals(hears_more=True)
    command.stop_limit.listen()


def _load_code(
    place: Place, app_path: str, settings: Settings, command: OwnCommand, digest: str
) -> DeployedCode:
    """Import the app from a copy of its code, and then set the process up for the actors."""
    command.progress("importing the app")
    code = read_code(place.path, digest) if digest else None
    if code is None:
        with closing(CodeCopier(place.path, app_path, named_import_path())) as copying:
            code = copying.wait()
    os.environ[CODE_PATH] = join_paths(entries_of(place.path, code))
    services = load_app(app_path).by_service.values()
    if Stopped.was_raised:
        raise Stopped
    # The import may have replaced the handlers of the stop signals, and those of loguru.
    _hear_signals(command)
    configure_logging(SUPERVISOR, place.path, settings.log_level, link=command.output)
    guard_process(settings.stuck_after_ms, command.stderr)
    has_cycles = any(leaves_reference_cycles(one, operations_of(one)) for one in services)
    tune_garbage_collector(None if has_cycles else Process.new_objects_max)
    return code


def _replicate(
    place: Place,
    app_path: str,
    settings: Settings,
    listening: Listening,
    code: DeployedCode,
    *,
    command: OwnCommand,
    folder: ReplicaFolder,
) -> NoReturn:
    from raytx.deploy.supervisor.replica import Replica  # noqa: PLC0415 - psycopg is an extra
    from raytx.deploy.supervisor.replica_in_process import InProcessActors  # noqa: PLC0415 - as above

    actors = partial(InProcessActors, place, command)
    replica = Replica(
        place,
        app_path,
        settings,
        listening,
        code,
        reporter=command,
        make_actors=actors,
        on_ray=False,
    )
    replica.run(folder)


class _OwnHost(Host):
    """A host without replicas. Its clients treat it like the supervisor of `raytx up`."""

    def __init__(
        self, place: Place, app: App, app_path: str, code: DeployedCode, command: OwnCommand
    ) -> None:
        super().__init__(place, app, app_path)
        self._code = code
        self._command = command

    def run(self, settings: Settings) -> None:
        """Serve until a stop signal arrives, or the data directory is deleted."""
        try:
            self.start(settings)
            with suppress(Stopped):
                self._command.result()
                while not (Stopped.was_raised or self._is_deleted()):
                    time.sleep(_LOOK_S)
            if not self.place.is_deleted:
                self.finish(has_time_limit=True)
        finally:
            self.stop()
        log_event("stopped", status="stopped")

    def fail(self, reason: str) -> NoReturn:
        """Exit as after a crash, because stuck code would keep the stores from closing."""
        try:
            log_event("fatal", level="ERROR", message=reason)
            self._command.error(unreachable_error(reason))
            self.place.release()
        finally:
            self._command.leave(EXIT_FAILED)

    def _is_deleted(self) -> bool:
        return self._lock is not None and self.place.notice_deletion(self._lock)

    def _lose_place(self) -> None:
        signal.pthread_kill(threading.main_thread().ident or 0, signal.SIGTERM)

    def _acquire(self) -> None:
        self.place.acquire(self._lose_place, waiting=self._command.progress)

    def _copy_code(self) -> DeployedCode:
        return self._code

    def _checked_definitions(self, code: DeployedCode | None) -> Definitions:
        new = definitions_of(self.app, self.app_path, self._code.digest)
        progress = self._command.progress
        check_deploy(self.place, self.app_path, code, import_path(), progress, definitions=new)
        return new

    def _with_owner(self, record: DeploymentRecord) -> DeploymentRecord:
        warnings = [*record.warnings, *connection_warnings(self.place, self.app, Instances())]
        return replace(record, keeper=True, in_one_process=True, warnings=warnings)

    def _announce_conversion(self) -> None:
        announce_conversion(self.place)

    def _create_group(self, settings: Settings) -> ActorGroup:  # noqa: ARG002 - logging is already configured
        launches = launches_of(self.place, self.record, self.app)
        decimals = decimal_context_of(self.app, self.app_path)
        events = ProcessSink()
        release = self._code.digest
        group = ActorGroup(self.app, decimals, launches, events, self.fail, release=release)
        events.errors = ErrorReports(group.key_of)
        self._command.stop_limit.on_first_signal = group.blame_nobody
        self._command.describe_left = partial(left_by_exit, self.app.databases, group.statuses)
        return group
