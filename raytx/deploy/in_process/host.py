"""Does a supervisor's work for a deployment that runs in the caller's process.

The host locks the data location, checks the app, writes the deployment's record and opens the
gateway. Clients, including those of this process, then connect as they do to any deployment.
"""

from __future__ import annotations

import ctypes
import logging
import math
import threading
import time
from collections.abc import Callable
from contextlib import ExitStack, suppress
from contextvars import Context
from functools import partial

from msgspec.structs import replace

from raytx.app_code.user_code import with_decimal_context
from raytx.application.app import App
from raytx.application.app_names import holders_of
from raytx.definitions.settings import Settings, make_settings
from raytx.deploy.check.check_process import obstacles_of_loaded
from raytx.deploy.check.obstacles import refuse
from raytx.deploy.code_copy import DeployedCode, copy_code, remove_other_code
from raytx.deploy.connection.app_choice import path_to_record, refuse_unclear_decimals
from raytx.deploy.databases.open_votes import finish_votes
from raytx.deploy.in_process.actor_group import ActorGroup
from raytx.deploy.in_process.loaded_code import imported_files, loaded_definitions
from raytx.deploy.in_process.lock_keeper import LOCK_KEEPER
from raytx.deploy.input_rules import decimal_context_of
from raytx.deploy.launch import (
    Supervision,
    check_settings,
    launches_of,
    new_record,
    open_stores,
    prepare_place,
)
from raytx.deploy.processes.leftovers import (
    clean_up,
    may_still_be_connected,
    refuse_surviving_actors,
)
from raytx.deploy.record import with_definitions
from raytx.errors import RaytxError, unreachable_error
from raytx.orchestrator.transaction_log.reader import wait_until_finished
from raytx.rpc.gateway import Gateway
from raytx.storage.migrations.formats import conversion_notice
from raytx.storage.place import (
    Definitions,
    DeploymentRecord,
    DirectoryLock,
    Place,
    inherited_settings,
    stopped,
)
from raytx.telemetry.event_log import EventSink, log_event, send_events_to, tell_program

# How long to wait for the services to apply decided transactions. Any that remain are finished at
# the next start.
FINISH_S_MAX = 5.0
_FINISH_POLL_S = 0.01


class Host:
    """One run of a deployment in this process.

    Attributes:
        app_path: the app's import path, or "" if other processes cannot import the app.
        failure: why the deployment cannot continue, or "".

    `is_object` says that the user has passed the app itself, and has not named `app_path`.
    """

    def __init__(self, place: Place, app: App, app_path: str, *, is_object: bool = False) -> None:
        self.place = place
        self.app = app
        self.app_path = app_path
        self._is_object = is_object
        self.failure = ""
        self.record: DeploymentRecord
        self._listeners: list[Callable[[str], None]] = []
        self._group: ActorGroup | None = None
        self._lock: DirectoryLock | None = None
        # `_serving` is closed before the actors are stopped, and `_resources` afterwards.
        self._serving = ExitStack()
        self._resources = ExitStack()
        self._stopping = threading.Lock()
        self._logging = Context()

    def start(self, settings: Settings | None, *, copies_code: bool = True) -> None:
        """Run the deployment. After an error, the caller must still call `stop`.

        Raises:
            DefiniteError: E_DATA_DIR, E_DATA_DIR_IN_USE, E_CONFIG, E_STORE_REFUSED.
            IndefiniteError: E_UNREACHABLE if the database or an actor does not answer.
        """
        start = partial(self._start, copies_code=copies_code)
        with_decimal_context(decimal_context_of(self.app, self.app_path), start, settings)

    @property
    def has_its_data(self) -> bool:
        """Whether the data is still there. A program may remove a directory that is in use."""
        if self.place.is_shared:
            return True
        with suppress(RaytxError):
            found = self.place.record()
            return found is not None and found.run == self.record.run
        return False

    def crash(self, actor: str) -> None:
        if self._group is not None:
            self._group.crash(actor)

    def on_failure(self, listener: Callable[[str], None]) -> None:
        self._listeners.append(listener)
        if self.failure:
            listener(self.failure)

    def remove_listener(self, listener: Callable[[str], None]) -> None:
        self._listeners.remove(listener)

    def fail(self, reason: str) -> None:
        """Fail all requests of this process's clients, and stop the deployment."""
        self.announce_end(
            f"{reason}. Accepted transactions are durable, and continue when you connect again"
        )
        # Stop in another thread, because stopping waits for the thread that reports the failure.
        _in_background(self.stop)

    def announce_end(self, reason: str) -> None:
        self.failure = self.failure or f"the deployment on {self.place.data} has stopped: {reason}"
        for listener in list(self._listeners):
            listener(self.failure)

    def finish(self, *, has_time_limit: bool = False) -> None:
        """Give the open transactions a few seconds to end, and leave no vote behind.

        Without a time limit, only the pauses count, so a distant database gets more time.
        """
        until_s = time.monotonic() + FINISH_S_MAX if has_time_limit else math.inf
        with suppress(RaytxError):
            for _ in range(round(FINISH_S_MAX / _FINISH_POLL_S)):
                if self.failure or time.monotonic() > until_s or wait_until_finished(self.place, 0):
                    break
                time.sleep(_FINISH_POLL_S)
        if self.app.databases and not self.failure and self.has_its_data:
            self._logging.run(finish_votes, self.place, self.record)

    def stop(self) -> bool:
        """Stop the deployment, and return whether the data location has been released.

        The location stays locked while a handler is still running, because that handler could
        write to its database. The location is released as soon as the handler returns.
        """
        with self._stopping:
            self._serving.close()
            if self._group is not None and not self._group.stop():
                self._note_stop()
                _in_background(partial(self._stop_after, self._group))
                return False
            self._group = None
            self._lock = None
            self._resources.close()
            return True

    def leave_to_parent(self) -> None:
        """After a fork, release the child's copy of the lock, and never touch the stores."""
        if self._lock is not None:
            self._lock.release()
        # Keep this object forever. Freeing a SQLite connection in the child would roll back the
        # parent's transaction in the memory that both processes share.
        ctypes.pythonapi.Py_IncRef(ctypes.py_object(self))

    def _start(self, settings: Settings | None, *, copies_code: bool) -> None:
        place = self.place
        app = self.app
        check_settings(app, settings)
        warnings = prepare_place(place, app)
        self._lock = place.lock()
        self._resources.callback(self._lock.release)
        refuse_surviving_actors(place)
        self._acquire()
        self._resources.callback(place.release)
        last = place.record()
        if self._is_object:
            self.app_path = path_to_record(app, self.app_path, last)
            refuse_unclear_decimals(app, self.app_path)
        code = self._copy_code() if copies_code else None
        warnings += code.warnings if code else []
        definitions = self._checked_definitions(code)
        is_takeover = may_still_be_connected(place, clean_up(place))
        manifest = open_stores(place, app, is_takeover=is_takeover)
        settings = settings or make_settings(**inherited_settings(last))
        record = new_record(
            place, manifest.log, app, self.app_path, settings, supervision=Supervision(code=code)
        )
        if self._is_object:
            record = replace(record, app_is_object=True, app_holders=holders_of(app))
        self.record = self._with_owner(replace(record, workers={}, warnings=warnings))
        self._announce_conversion()
        place.begin_run(record.run)
        place.write_record(self.record)
        self._resources.callback(self._note_stop)
        self._serve(settings, definitions)
        if code is not None:
            remove_other_code(place.path, code.digest, self.record.previous_code)

    def _stop_after(self, group: ActorGroup) -> None:
        group.join()
        self.stop()

    def _copy_code(self) -> DeployedCode | None:
        """Copy the app's modules, which the next deploy check compares with its own code."""
        if not self.app_path:
            return None
        return copy_code(self.place.path, self.app, only=imported_files(self.app_path))

    def _acquire(self) -> None:
        self.place.acquire(self._lose_place)

    def _lose_place(self) -> None:
        self.fail("it was stopped or taken over from another machine")

    def _checked_definitions(self, code: DeployedCode | None) -> Definitions:
        definitions = loaded_definitions(self.app, self.app_path, code.digest if code else "")
        refuse(obstacles_of_loaded(self.place, self.app, definitions))
        return definitions

    def _with_owner(self, record: DeploymentRecord) -> DeploymentRecord:
        return replace(record, in_process=True)

    def _announce_conversion(self) -> None:
        if notice := conversion_notice(self.place):
            tell_program(logging.WARNING, "%s", notice)

    def _create_group(self, settings: Settings) -> ActorGroup:
        events = EventSink(self.place.path / "logs", settings.log_level)
        self._resources.callback(events.close)
        launches = launches_of(self.place, self.record, self.app)
        decimals = decimal_context_of(self.app, self.app_path)
        return ActorGroup(self.app, decimals, launches, events, self.fail)

    def _serve(self, settings: Settings, definitions: Definitions) -> None:
        group = self._group = self._create_group(settings)
        self._resources.callback(LOCK_KEEPER.release, self.place.path)
        try:
            group.start()
        except RaytxError:
            if self.failure:
                raise unreachable_error(self.failure) from None
            raise
        gateway = Gateway(group.ports_of_other_loop, group.statuses, lambda _: "")
        self._serving.callback(gateway.close)
        if not gateway.address.path:
            raise unreachable_error("this process cannot listen on a Unix socket: see the warning")
        record = with_definitions(self.record, definitions)
        self.record = replace(record, state="serving", gateway=gateway.address)
        self.place.write_record(self.record)
        context = self._logging
        context.run(send_events_to, group.events, "keeper")
        context.run(log_event, "serving", status="serving", run=self.record.run)
        for text in self.record.warnings:
            context.run(log_event, "exposed", level="WARNING", message=text)

    def _note_stop(self) -> None:
        # The disk may be full, or the database may be unavailable.
        with suppress(RaytxError):
            if self.has_its_data:
                self.place.write_record(stopped(self.record))


def _in_background(work: Callable[[], object]) -> None:
    # Python refuses to start a thread while the program exits, which releases everything anyway.
    with suppress(RuntimeError):
        threading.Thread(target=work, name="raytx-stop", daemon=True).start()
