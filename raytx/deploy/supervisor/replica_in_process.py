"""The actors of a replica in its own process. They open in milliseconds, so none stands by."""

import threading
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from typing import Final, NoReturn

from msgspec.structs import replace

from raytx.deploy.databases.open_votes import left_by_exit
from raytx.deploy.in_process.actor_group import ActorGroup, describe_culprit, last_frame_of
from raytx.deploy.input_rules import decimal_context_of
from raytx.deploy.launch import Opening, launches_of
from raytx.deploy.processes.own_command import OwnCommand
from raytx.deploy.replicas.folder import ReplicaFolder
from raytx.deploy.supervisor.endings import Stopped
from raytx.errors import RaytxError, unreachable_error
from raytx.rpc.transport import MakePort
from raytx.storage.place import DeploymentRecord, Place
from raytx.storage.postgres.lease import LEASE_S
from raytx.telemetry.error_reports import ErrorReports
from raytx.telemetry.event_log import ProcessSink
from raytx.telemetry.watchdog import LoopProbe, formatted_stack
from raytx.wire.statuses import SentStatus

_LOOK_S: Final = 0.25


class InProcessActors:
    """Implements `ReplicaActors`. `command` ends this process."""

    def __init__(
        self, place: Place, command: OwnCommand, record: DeploymentRecord, opening: Opening
    ) -> None:
        self._place = place
        self._command = command
        self._record = replace(record, in_one_process=True, workers={}, warnings=opening.warnings)
        self._failure = ""
        self._has_failed = threading.Event()
        self._is_opened = False
        self._is_serving = False
        app = self._app = opening.app
        launches = launches_of(place, self._record, app)
        decimals = decimal_context_of(app, record.app)
        events = ProcessSink()
        self._group = ActorGroup(app, decimals, launches, events, self._fail, release=record.code)
        events.errors = ErrorReports(self._group.key_of)
        command.stop_limit.on_first_signal = self._group.blame_nobody

    def ports(self) -> MakePort:
        return self._group.ports_of_other_loop()

    def statuses(self, timeout_s: float) -> list[SentStatus]:
        return self._group.statuses(timeout_s) if self._is_opened else []

    def scrape(self, timeout_s: float) -> str:  # noqa: ARG002 - only Ray has agents to ask
        return ""

    def warm_up(self, folder: ReplicaFolder, progress: Callable[[str], None]) -> DeploymentRecord:  # noqa: ARG002 - the app is already imported
        return self._record

    def serve(self, progress: Callable[[str], None], polled: Callable[[], None]) -> None:
        progress("opening the stores")
        self._is_opened = True
        self._command.describe_left = partial(left_by_exit, self._app.databases, self.statuses)
        try:
            self._group.start(polled)
        except RaytxError:
            if self._failure:
                raise unreachable_error(self._failure) from None
            raise
        self._is_serving = True

    def await_crash(self) -> str:
        """Code that blocks the actors' event loop freezes the replica, although its lease lives on.

        Count looks instead of seconds, so that a suspended process is not taken for a blocked one.
        """
        probe = LoopProbe(self._group.loop)
        blocked_looks = 0
        while not (self._has_failed.wait(_LOOK_S) or Stopped.was_raised):
            is_blocked = probe.progress() is not None and self._is_serving
            blocked_looks = blocked_looks + 1 if is_blocked else 0
            if blocked_looks * _LOOK_S >= LEASE_S and self._has_standby():
                thread = self._group.loop.thread.ident or 0
                where = last_frame_of(formatted_stack(thread))
                culprit = describe_culprit(self._group.blame(thread))
                return f"all actors have been blocked for {LEASE_S:g} s{culprit}, at {where}"
        return self._failure

    def halt(self) -> None:
        self._group.halt()

    def keep_logs(self) -> str:
        return ""

    def leave(self, code: int) -> NoReturn:
        if code == 0:
            self._group.blame_nobody()
            # The exit handlers take a while, and a successor may already be running.
            with suppress(RuntimeError):
                self._group.halt()
        self._command.leave(code)

    def _has_standby(self) -> bool:
        with suppress(RaytxError):
            return bool(self._place.count_standbys())
        return False

    def _fail(self, reason: str) -> None:
        self._failure = reason
        self._has_failed.set()
