"""Replaces a deployment's shards and services with those of new code, while Ray and the log run on.

1. The new actors import the app and stand by, and the new code is checked. The old ones serve.
2. The old shards delay new submits, and the log delays appends. The transactions that have begun or
   advanced since step 1 are checked, and new migrations are tried on what has changed or is held by
   flows. Submits and appends are held under leases, which end if the supervisor is killed.
   Before the log stops, the shards stop sealing and finish their prepared transactions, and the
   services finish their `on_commit` callbacks.
3. One durable write of the record names the new run. Before it the old release runs, and after it
   the new one does, because the log and the new actors read the record by themselves.
4. The old actors are killed. The new ones take their partitions and stores under higher epochs.
   They finish any prepared transactions that remain, run the other open flows again, and retry the
   calls to providers that were in flight.

An input that is submitted during a reload is validated by the old code, although the new code may
run it.

This module has the order of the steps. `supervisor.handover` carries them out on Ray.
"""

from abc import ABC, abstractmethod
from collections.abc import Callable, Collection
from contextlib import ExitStack, closing
from functools import partial
from typing import NamedTuple

import msgspec

from raytx.deploy.check.migration_check import applied_migrations
from raytx.deploy.check.obstacles import WAIT_S_MAX, refuse
from raytx.deploy.check.release_check import DeployClock, ReleaseCheck
from raytx.deploy.record import POLL_S
from raytx.errors import unreachable_error
from raytx.orchestrator.shard.waiting_submits import Freeze
from raytx.rpc.transport import service_actor
from raytx.storage.place import Definitions, Place

# How long old actors hold requests after the supervisor has last renewed the hold.
LEASE_MS = 10_000
RENEW_S = 1.0
# The handover does not wait longer for a shard, which the new code may be meant to repair.
SHARD_S_MAX = 1.0
LOG_S_MAX = 30.0


class ReloadResult(NamedTuple):
    """What went wrong in a reload, or "", and whether the old code was deployed again."""

    problem: str
    has_returned: bool = False


def deploy_or_return(
    deploy_new: Callable[[], str], deploy_old: Callable[[], str], current_run: Callable[[], str]
) -> ReloadResult:
    """Deploy new code, and return to the old code after a failure that follows the handover.

    Each of the two deploys returns what went wrong, or "".
    """
    before = current_run()
    if not (why := deploy_new()):
        return ReloadResult("")
    if (failed := current_run()) == before:
        return ReloadResult(f"the old code keeps running: {why}")
    obstacle = deploy_old()
    if current_run() == failed:
        return ReloadResult(
            f"the new code is deployed, but not all of it is serving: {why}. Nothing is lost: fix "
            f"the new code, and run `raytx reload` again. The old code cannot return: {obstacle}"
        )
    problem = f"the new code failed to start, so the old code is running again: {why}"
    if obstacle:
        # For example, another service has completed its migration since the last check.
        problem = (
            f"the new code failed to start: {why}. The old code is deployed again, but not all of "
            f"it is serving either: {obstacle}. Nothing is lost: fix the new code, and run `raytx "
            "reload` again"
        )
    return ReloadResult(problem, has_returned=True)


class OutgoingRun(ABC):
    """Holds a run still, so that other code can be checked against its transactions."""

    def __init__(self, place: Place, clock: DeployClock) -> None:
        self._place = place
        self._clock = clock
        self._old_shards = _Shards(self._freeze_old_shards, clock)

    def _hold(self, keep_frozen: Callable[[], None]) -> bytes:
        """Hold the submits and seals, and after the callbacks the log; return its position."""
        self._old_shards.freeze(None, delays_seals=True)
        self._await_callbacks(keep_frozen)
        return self._freeze_log(LEASE_MS)

    def _freeze_log(self, lease_ms: int) -> bytes:
        until_s = self._clock.monotonic_s() + LOG_S_MAX
        while (left_s := until_s - self._clock.monotonic_s()) > 0:
            # The call fails while the log is restarting.
            if (position := self._try_freeze_log(lease_ms, left_s)) is not None:
                return position
            self._go_on()
            self._clock.sleep(POLL_S)
        raise unreachable_error(
            "the transaction log does not answer: see `raytx status`, and try again"
        )

    def _await_callbacks(self, _keep_frozen: Callable[[], None], /) -> None:
        """Wait for the `on_commit` callbacks of the old services, if they can have any."""

    @abstractmethod
    def _go_on(self) -> None:
        """Raise E_UNREACHABLE if the handover must stop."""

    @abstractmethod
    def _freeze_old_shards(self, payload: bytes) -> None:
        """Send an encoded `Freeze`, and wait up to `SHARD_S_MAX` for the answers."""

    @abstractmethod
    def _try_freeze_log(self, lease_ms: int, timeout_s: float) -> bytes | None:
        """Return the answer of the log's `freeze`, or None if the call fails."""


class Handover[CheckT: ReleaseCheck](OutgoingRun):
    """One attempt to replace the current run. A subclass starts, calls and kills the actors."""

    _is_frozen = False

    def run(self) -> None:
        """Return once the new actors serve, or raise a `RaytxError` that says why they do not."""
        with ExitStack() as stack:
            checker = stack.enter_context(closing(self._open_check(self._checking)))
            stack.callback(self._clean_up)
            definitions = self._prepare(checker)
            new_shards = _Shards(self._freeze_new_shards, self._clock)
            pauses = _MigrationPauses(new_shards, definitions, applied_migrations(self._place))
            self._freeze(checker, pauses)
            self._switch()
            self._kill_old_actors()
            self._wake_standbys(partial(self._await, pauses))
            pauses.renew(())

    def _prepare(self, checker: CheckT) -> Definitions:
        """Start the new actors, and do every check that the old actors need not wait for."""
        definitions = self._import_app(checker)
        refuse(checker.latest_migration_obstacles())
        self._create_standbys()
        checker.latest_obstacles()
        self._await_standbys()
        # Catch up with the transactions that began while the actors were starting.
        refuse(checker.latest_migration_obstacles())
        checker.latest_obstacles()
        return definitions

    def _freeze(self, checker: CheckT, pauses: _MigrationPauses) -> None:
        """Stop the old run at a moment when the new code fits all of its transactions.

        While transactions are in the way, only the new submits of their flows are
        delayed.
        """
        until_s = self._clock.monotonic_s() + WAIT_S_MAX
        while True:
            self._go_on()
            pauses.renew(None)
            position = self._hold(partial(self._keep_frozen, pauses))
            if not (found := checker.latest_obstacles()):
                self._is_frozen = True
                refuse(checker.latest_migration_obstacles())
                self._is_frozen = False
                pauses.renew(None)
                self._announce_switch(is_switching=True)
                # The log has moved if its hold has expired, or if it has restarted.
                if self._freeze_log(LEASE_MS) == position:
                    return
                self._announce_switch(is_switching=False)
            self._freeze_log(0)
            if self._clock.monotonic_s() >= until_s:
                refuse(found)
                raise unreachable_error("the transaction log keeps restarting: try again")
            flows = sorted({obstacle.flow for obstacle in found})
            held = None if "" in flows else flows
            self._old_shards.freeze(held)
            refuse(checker.wait_out(found, until_s, lambda: self._old_shards.renew(held)))  # noqa: B023 - called at once

    def _keep_frozen(self, pauses: _MigrationPauses) -> None:
        self._go_on()
        self._old_shards.renew(None)
        pauses.renew(None)

    def _checking(self, _progress: str) -> None:
        """Keep the old run frozen through a check that takes longer than a lease."""
        self._go_on()
        if self._is_frozen:
            self._old_shards.renew(None)
            self._freeze_log(LEASE_MS)

    def _await(self, pauses: _MigrationPauses, waiting: Collection[str]) -> None:
        self._go_on()
        pauses.renew(waiting)

    def _clean_up(self) -> None:
        """Leave only the run that the record names."""
        if not self._has_switched():
            self._announce_switch(is_switching=False)
            self._release_log()
            self._old_shards.freeze([])
        self._kill_other_runs()

    @abstractmethod
    def _open_check(self, progress: Callable[[str], None]) -> CheckT:
        """Return the check of the new code, which calls `progress` while it is busy."""

    @abstractmethod
    def _import_app(self, checker: CheckT) -> Definitions:
        """Describe the new app, or raise E_CONFIG if it does not fit the deployment."""

    @abstractmethod
    def _create_standbys(self) -> None:
        """Start the new shards and services, without waiting for them."""

    @abstractmethod
    def _await_standbys(self) -> None:
        """Wait until the new actors have imported the app."""

    @abstractmethod
    def _freeze_new_shards(self, payload: bytes) -> None:
        """Like `_freeze_old_shards`."""

    @abstractmethod
    def _release_log(self) -> None:
        """End the log's hold, without waiting for its answer."""

    @abstractmethod
    def _announce_switch(self, *, is_switching: bool) -> None:
        """Durably set or clear the record's `is_switching`. Any other record also clears it."""

    @abstractmethod
    def _switch(self) -> None:
        """Write the record that names the new run."""

    @abstractmethod
    def _has_switched(self) -> bool:
        """Return whether the record names the new run."""

    @abstractmethod
    def _kill_old_actors(self) -> None:
        """Kill the shards and services of the old run."""

    @abstractmethod
    def _wake_standbys(self, polled: Callable[[Collection[str]], None]) -> None:
        """Wait until the new actors serve. `polled` gets the names of those that do not yet."""

    @abstractmethod
    def _kill_other_runs(self) -> None:
        """Kill the actors of every run that the record does not name."""


class _Shards:
    """Makes the shards of one run hold submits."""

    def __init__(self, send: Callable[[bytes], None], clock: DeployClock) -> None:
        self._send = send
        self._clock = clock
        self._flows: list[str] | None = []
        self._renew_s = 0.0
        self._delays_seals = False

    def freeze(self, flows: list[str] | None, *, delays_seals: bool = False) -> None:
        """Hold the submits of these flows and no others; None stands for all flows."""
        self._renew_s = self._clock.monotonic_s() + RENEW_S
        self._flows = flows
        self._delays_seals = delays_seals
        self._send(
            msgspec.msgpack.encode(Freeze(0 if flows == [] else LEASE_MS, flows, delays_seals))
        )

    def renew(self, flows: list[str] | None) -> None:
        if flows != self._flows or (flows != [] and self._clock.monotonic_s() >= self._renew_s):
            self.freeze(flows, delays_seals=self._delays_seals)


class _MigrationPauses:
    """Has the new shards hold the flows that need a service until it has migrated its state.

    The deadlines of those transactions would otherwise run out during a long migration. Only new
    submits can be held: the deadlines of open transactions keep running.
    """

    def __init__(
        self, shards: _Shards, definitions: Definitions, applied: dict[str, list[str]]
    ) -> None:
        self._shards = shards
        self._flows = {
            service_actor(name): _flows_using(definitions, name)
            for name, listed in definitions.state_migrations.items()
            if len(listed) > len(applied.get(name, ()))
        }

    def renew(self, waiting: Collection[str] | None) -> None:
        """Hold the flows that need these actors; None stands for all actors."""
        needs = (flows for name, flows in self._flows.items() if waiting is None or name in waiting)
        self._shards.renew(sorted(set[str]().union(*needs)))


def _flows_using(definitions: Definitions, service: str) -> set[str]:
    return {
        key.rpartition(" ")[0]
        for key, flow in definitions.sagas.items()
        if any(step.service == service for step in flow.steps.values())
        or any(name.rpartition(".")[0] == service for name in flow.operations)
    }
