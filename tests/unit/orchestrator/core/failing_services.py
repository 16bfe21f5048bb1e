"""A core under load with services that fail; counts messages and outcomes second by second."""

from __future__ import annotations

from collections import Counter

from pydantic import BaseModel

from raytx.definitions.definition import Step, encode_plain
from raytx.definitions.saga import Saga
from raytx.definitions.settings import SERVICE_LIMITS, ServiceLimitsPolicy
from raytx.orchestrator.core.coordinator import Coordinator
from raytx.orchestrator.core.effects import Effects, LogEvent, ReplyTo
from raytx.wire.log_messages import AppendResult, AppendStatus
from raytx.wire.messages import (
    Command,
    Kind,
    OutcomeMessage,
    OutcomeStatus,
    Reply,
    Status,
    SubmitRequest,
)
from raytx.wire.records import Decided

SLICE_MS = 20
# This gives 50 submits per second.
PER_SLICE = 1
CODES = {Status.ERROR: "E_SERVICE_ERROR", Status.NOT_SERVING: "E_STORE_REFUSED"}


class Input(BaseModel):
    pass


def steps(*services: str) -> list[Step]:
    return [
        Step(name=service, service=service, request=lambda _: {}, compensation="undo")
        for service in services
    ]


TELL = Step(name="tell", service="mail", request=lambda _: {}, after=("stock",), after_commit=True)
SAGAS = {
    ("order", 1): Saga(name="order", input=Input, steps=steps("stock", "pay")),
    ("count", 1): Saga(name="count", input=Input, steps=steps("stock")),
    ("told", 1): Saga(name="told", input=Input, steps=[*steps("stock"), TELL]),
}


class Deployment:
    """Runs a core in 20 ms ticks; `ill` services reply with `answer_ill`, or not at all if None."""

    def __init__(
        self,
        open_max: int = 1_000_000,
        policy: ServiceLimitsPolicy = SERVICE_LIMITS,
        per_slice: int = PER_SLICE,
    ) -> None:
        self.per_slice = per_slice
        self.core = Coordinator(SAGAS, open_max=open_max, service_limits=policy)
        self.core.take_partitions(dict.fromkeys(range(256), 1), [], 0)
        self.now_ms = 0
        self.number = 0
        self.ill: set[str] = set()
        self.answer_ill: Status | None = None
        # The kinds of message that the `ill` services fail on.
        self.only: frozenset[Kind] = frozenset(Kind)
        # For each second, the number of messages sent to each service.
        self.sent: list[Counter[str]] = []
        # The same counts, for prepares and performs only.
        self.begun: list[Counter[str]] = []
        # For each second, the outcomes reported to callers.
        self.told: list[Counter[tuple[str, OutcomeStatus]]] = []
        self.codes: Counter[str] = Counter()
        self.outcomes: dict[int, OutcomeMessage] = {}
        self.log_events: list[tuple[int, LogEvent]] = []
        self.saga_of: dict[int, str] = {}
        self.pending = Effects()

    def submit(self, saga: str, times: int = 1, key: str = "", duration_ms: int = 0) -> None:
        requests = []
        for _ in range(times):
            self.number += 1
            self.saga_of[self.number] = saga
            request = SubmitRequest(
                self.number, key or f"k{self.number}", saga, encode_plain({}), duration_ms
            )
            requests.append((ReplyTo("client", self.number), request))
        self.pending.include(self.core.submit(requests, self.now_ms))

    def run_slice(self) -> None:
        while len(self.sent) <= self.now_ms // 1_000:
            self.sent.append(Counter())
            self.begun.append(Counter())
            self.told.append(Counter())
        effects = self.pending
        self.pending = Effects()
        self.now_ms += SLICE_MS
        for service, commands in effects.commands.items():
            self.sent[-1][service] += len(commands)
            self.begun[-1][service] += sum(
                command.kind in (Kind.PREPARE, Kind.PERFORM) for command in commands
            )
            self.pending.include(self.core.receive(self.answers(service, commands), self.now_ms))
        for lookup in effects.lookups:
            self.pending.include(self.core.loaded(lookup, None, self.now_ms))
        stored = [
            (r, AppendResult(AppendStatus.STORED, r if isinstance(r, Decided) else None))
            for r in effects.records
        ]
        self.pending.include(self.core.appended(stored, self.now_ms))
        self.note(effects)
        self.pending.include(self.core.tick(self.now_ms))

    def note(self, effects: Effects) -> None:
        self.log_events += [(self.now_ms, notice) for notice in effects.log_events]
        for caller, outcome in effects.outcomes:
            self.told[-1][self.saga_of[caller.number], outcome.status] += 1
            self.codes[outcome.code] += 1
            self.outcomes[caller.number] = outcome

    def answers(self, service: str, commands: list[Command]) -> list[Reply]:
        answered = [(c, self.answer(service, c)) for c in commands]
        return [
            Reply(c.transaction, c.step, c.kind, c.attempt, status, CODES.get(status, ""))
            for c, status in answered
            if status is not None
        ]

    def answer(self, service: str, command: Command) -> Status | None:
        if service in self.ill and command.kind in self.only:
            return self.answer_ill
        return Status.YES if command.kind is Kind.PREPARE else Status.ACK

    def run(self, seconds: float, *sagas: str) -> None:
        for _ in range(int(seconds * 1_000 / SLICE_MS)):
            for saga in sagas:
                self.submit(saga, self.per_slice)
            self.run_slice()

    def committed(self, saga: str, second: int) -> int:
        return self.told[second][saga, OutcomeStatus.COMMITTED]

    def turned(self) -> list[tuple[str, str, str, int]]:
        """The event, level, service and time of every breaker state change."""
        return [
            (n.event, n.level, n.service, at_ms)
            for at_ms, n in self.log_events
            if n.event.startswith("breaker_")
        ]
