"""Single scenarios: the submitted transactions, the faults, and the expected result.

given(app).submitted("place_order", order)
    .crash("payment", "between write and sync").expect("COMMITTED")
"""

from __future__ import annotations

from dataclasses import dataclass, replace
from typing import Any

from raytx.orchestrator.core.saga import decode_plain
from raytx.orchestrator.core.settings import FaultSettings
from raytx.orchestrator.errors import DefiniteError, ErrorCode
from raytx.orchestrator.runtime.app import App
from raytx.orchestrator.testing.simulation.cluster import SimulatedCluster
from raytx.orchestrator.testing.simulation.fault_options import Options
from raytx.orchestrator.testing.simulation.process import LATE_MS, Message
from raytx.orchestrator.testing.simulation.schedule import BOOT_MS, settle
from raytx.orchestrator.testing.simulation.seeded_random import SeededRandom
from raytx.orchestrator.testing.simulation.simulator import run_opening, tell
from raytx.orchestrator.testing.simulation.world import ViolationError

POINTS = (
    "before sending",
    "on receiving",
    "after handling",
    "before the write",
    "between write and sync",
    "after the sync",
)
FAULTS = ("lose", "double", "swap", "late")
PROVIDER_FAULTS = ("late", "twice", "never", "lost")


@dataclass(frozen=True, slots=True)
class Crash:
    """A crash of a role at its n-th point of a kind."""

    role: str
    when: str
    nth: int
    what: str
    power: bool


@dataclass(frozen=True, slots=True)
class MessageFault:
    """A fault of the n-th message of a kind."""

    fault: str
    method: str
    to: str
    nth: int


@dataclass(frozen=True, slots=True)
class ProviderFault:
    """A fault of the n-th request that a service's `async def` handlers send."""

    service: str
    fault: str
    nth: int
    after_ms: int


@dataclass(frozen=True, slots=True)
class Submission:
    """A transaction to submit."""

    saga: str
    key: str
    payload: bytes
    deadline_ms: int
    cancelled_ms: int | None


@dataclass(frozen=True, slots=True)
class Scenario:
    """A scenario; every method returns a longer one, and `run` or `expect` runs it."""

    app: App
    submissions: tuple[Submission, ...] = ()
    crashes: tuple[Crash, ...] = ()
    message_faults: tuple[MessageFault, ...] = ()
    provider_faults: tuple[ProviderFault, ...] = ()
    refusing: tuple[str, ...] = ()
    shards: int = 1

    def submitted(
        self,
        saga: str,
        data: Any,
        *,
        key: str = "",
        deadline_ms: int = 0,
        cancelled_ms: int | None = None,
    ) -> Scenario:
        """Submit a transaction.

        Args:
            saga: its name.
            data: the input, as a model or plain data.
            key: the idempotency key; "" = one of its own.
            deadline_ms: 0 = the saga's.
            cancelled_ms: cancel it by its key after so long (simulated ms).

        Raises:
            DefiniteError: E_UNKNOWN_SAGA or E_INVALID_INPUT.
        """
        key = key or f"transaction-{len(self.submissions)}"
        payload = self.app.saga(saga).encode_input(data)
        return replace(
            self,
            submissions=(
                *self.submissions,
                Submission(saga, key, payload, deadline_ms, cancelled_ms),
            ),
        )

    def crash(
        self, role: str, when: str, *, nth: int = 1, what: str = "", power: bool = False
    ) -> Scenario:
        """Crash a process at its n-th point of a kind; it is started again.

        Args:
            role: "log", "shard-0", or a service's name.
            when: one of `POINTS`.
            nth: counted from 1, among the points that match.
            what: only points of this message ("commands", "replies", "append", ...); "" = any.
            power: whether power fails too, so that unsynced data is lost.

        Raises:
            DefiniteError: E_INVALID_INPUT: there is no such role or kind of point.
        """
        _check("role", role, (*self._roles(),))
        _check("when", when, POINTS)
        return replace(self, crashes=(*self.crashes, Crash(role, when, nth, what, power)))

    def message(self, fault: str, method: str, *, to: str = "", nth: int = 1) -> Scenario:
        """Add a fault of the n-th message of a kind.

        Args:
            fault: "lose", "double", "swap" (later ones overtake it) or "late" (later than every
                timeout).
            method: "exchange", "commands", "replies", "append", "answer", "outcomes", "take",
                "load", "owner", "inquire".
            to: the role it is sent to; "" = any.
            nth: counted from 1.

        Raises:
            DefiniteError: E_INVALID_INPUT: there is no such fault.
        """
        _check("fault", fault, FAULTS)
        added = MessageFault(fault, method, to, nth)
        return replace(self, message_faults=(*self.message_faults, added))

    def provider(
        self, service: str, fault: str, *, nth: int = 1, after_ms: int = 1_000
    ) -> Scenario:
        """Add a fault of the n-th request that `async def` handlers send to their provider.

        Args:
            service: its name.
            fault: "late" (done after `after_ms`, and never answered), "twice" (done again after
                `after_ms`), "never" (not done, not answered) or "lost" (done, not answered).
            nth: counted from 1.
            after_ms: see `fault`; a request arrives at most the service's `call_ms_max` after it
                was sent.

        Raises:
            DefiniteError: E_INVALID_INPUT: there is no such service or fault.
        """
        _check("service", service, tuple(self.app.by_service))
        _check("fault", fault, PROVIDER_FAULTS)
        added = ProviderFault(service, fault, nth, after_ms)
        return replace(self, provider_faults=(*self.provider_faults, added))

    def refused_by(self, service: str) -> Scenario:
        """Have a service refuse every prepare.

        Raises:
            DefiniteError: E_INVALID_INPUT: there is no such service.
        """
        _check("service", service, tuple(self.app.by_service))
        return replace(self, refusing=(*self.refusing, service))

    def run(self) -> Ended:
        """Run it until everything has ended, and check every guarantee.

        Raises:
            AssertionError: a guarantee was broken, or a fault of the scenario never happened; with
                the trace.
        """
        cluster = SimulatedCluster(
            run_opening(self.app),
            Options(shards=self.shards, in_doubt_after_ms=2_000),
            SeededRandom(1),
        )
        faults = _PendingFaults(self)
        try:
            self._run(cluster, faults)
        except ViolationError as error:
            raise AssertionError(f"{error}\n{tell(cluster.trace)}") from None
        if missed := faults.missed():
            raise AssertionError(f"never happened: {missed}\n{tell(cluster.trace)}")
        return Ended(cluster)

    def expect(self, status: str, code: str = "", **states: str) -> Ended:
        """Run it, and check the outcome of its first transaction.

        Args:
            status: "COMMITTED", "ABORTED" or "REJECTED".
            code: why it aborted, where that matters.
            states: by step: "COMMITTED", "ROLLED_BACK", "REFUSED", "DONE", or "" where the step has
                no row.

        Raises:
            AssertionError: the outcome is another one; with the trace.
        """
        ended = self.run()
        ended.expect(self.submissions[0].key, status, code, **states)
        return ended

    def _roles(self) -> tuple[str, ...]:
        return ("log", *self.app.by_service, *(f"shard-{index}" for index in range(self.shards)))

    def _run(self, cluster: SimulatedCluster, faults: _PendingFaults) -> None:
        cluster.service_faults = {service: FaultSettings(decline=1.0) for service in self.refusing}
        cluster.start_all()
        cluster.run_until(BOOT_MS)
        cluster.watched = True
        cluster.crashes_at, cluster.fault_of = faults.crashes_at, faults.fault_of
        cluster.provider_fault_of = faults.provider_fault_of
        for one in self.submissions:
            _submit(cluster, one)
        settle(cluster)
        if any(one.fault == "late" for one in self.message_faults):
            cluster.run_until(cluster.now_ms + LATE_MS)
            settle(cluster)


class Ended:
    """A scenario that has ended without breaking a guarantee."""

    def __init__(self, cluster: SimulatedCluster) -> None:
        cluster.stop()
        self._cluster = cluster
        self._outcomes = {one.key: one.outcome for one in cluster.answers if not one.cancel}

    def __repr__(self) -> str:
        outcomes = (f"{key}: {outcome.status.name}" for key, outcome in self._outcomes.items())
        return f"Ended({', '.join(outcomes)})"

    @property
    def story(self) -> str:
        """The trace, line by line."""
        return tell(self._cluster.trace)

    def expect(self, key: str, status: str, code: str = "", **states: str) -> None:
        """Check the outcome of any of its transactions; see `Scenario.expect`.

        Raises:
            AssertionError: the outcome is another one; with the trace.
        """
        outcome = self._outcomes[key]
        found = {step: self.state(key, step) for step in states}
        if outcome.status.name != status or (code and outcome.code != code) or found != states:
            raise AssertionError(
                f"{key}: {outcome.status.name} {outcome.code} {found}, "
                f"expected {status} {code} {states}\n{self.story}"
            )

    def outcome(self, key: str) -> str:
        """Return the status of a transaction's outcome: "COMMITTED", "ABORTED" or "REJECTED"."""
        return self._outcomes[key].status.name

    def state(self, key: str, step: str) -> str:
        """Return the state of a step in its service's ledger; "" where it has no row."""
        transaction = self._outcomes[key].transaction
        for name in self._cluster.app.by_service:
            for row in self._cluster.stores.read_service(name).rows(transaction):
                if row.step == step:
                    return row.state
        return ""

    def results(self, key: str) -> dict[str, Any]:
        """Return the results of the steps, by step, as the caller got them."""
        return {result.step: decode_plain(result.result) for result in self._outcomes[key].results}

    def totals(self, service: str) -> dict[str, int]:
        """Return the totals of a service's own audit."""
        return self._cluster.stores.read_service(service).audit().totals


def given(app: App, *, shards: int = 1) -> Scenario:
    """Begin a scenario: a deployment of the app after its opening transactions.

    Args:
        app: services and sagas.
        shards: number of orchestrators.
    """
    return Scenario(app, shards=shards)


class _PendingFaults:
    """The faults of a scenario, each with how many matches are still to come."""

    def __init__(self, scenario: Scenario) -> None:
        self._crashes = {crash: crash.nth for crash in scenario.crashes}
        self._message_faults = {fault: fault.nth for fault in scenario.message_faults}
        self._provider_faults = {fault: fault.nth for fault in scenario.provider_faults}

    def crashes_at(self, cluster: SimulatedCluster, role: str, when: str, what: str) -> bool:
        for crash, left in self._crashes.items():
            if left and (crash.role, crash.when) == (role, when) and crash.what in ("", what):
                self._crashes[crash] = left - 1
                if left == 1:
                    cluster.power_fails = crash.power
                    return True
        return False

    def fault_of(self, message: Message) -> str | None:
        target = message.target if isinstance(message.target, str) else message.target.role
        for fault, left in self._message_faults.items():
            if left and fault.method == message.method and fault.to in ("", target):
                self._message_faults[fault] = left - 1
                if left == 1:
                    return fault.fault
        return None

    def provider_fault_of(self, service: str) -> tuple[str, int] | None:
        for fault, left in self._provider_faults.items():
            if left and fault.service == service:
                self._provider_faults[fault] = left - 1
                if left == 1:
                    return fault.fault, fault.after_ms
        return None

    def missed(self) -> str:
        pending = (
            *self._crashes.items(),
            *self._message_faults.items(),
            *self._provider_faults.items(),
        )
        return ", ".join(str(fault) for fault, left in pending if left)


def _submit(cluster: SimulatedCluster, one: Submission) -> None:
    client = cluster.client
    cluster.run_as(client, lambda: client.submit(one.saga, one.key, one.payload, one.deadline_ms))
    if one.cancelled_ms is not None:
        cluster.after(one.cancelled_ms, client, lambda: client.cancel(one.key))


def _check(field: str, value: str, known: tuple[str, ...]) -> None:
    if value not in known:
        raise DefiniteError(
            ErrorCode.INVALID_INPUT,
            f"{field}: there is no {value!r}; choose from {', '.join(known)}",
        )
