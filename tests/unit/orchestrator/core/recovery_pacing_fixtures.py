"""Shared by the tests of `recovery.py` in tests/unit and tests/cpu."""

from __future__ import annotations

from pydantic import BaseModel

from raytx.definitions.definition import Step, encode_plain
from raytx.definitions.saga import Saga
from raytx.orchestrator.core.coordinator import Coordinator
from raytx.orchestrator.core.effects import Effects
from raytx.orchestrator.core.recovery.recovery import INTERVAL_MS
from raytx.wire.ids import make_id
from raytx.wire.log_messages import AppendResult, AppendStatus
from raytx.wire.messages import Command, Kind, Reply, Status
from raytx.wire.records import (
    Begun,
    Decided,
    Decision,
    Ended,
    Record,
    StoredTransaction,
    TransactionState,
)

NOW_MS = 1_000_000
DURATION_MS = 30_000
SERVICES = ("s", "t")


class Input(BaseModel):
    amount: int = 1


SAGA = Saga(
    name="sample",
    input=Input,
    steps=[
        Step(name=service, service=service, request=lambda _: {}, compensation="undo")
        for service in SERVICES
    ],
)
INPUT = encode_plain({})


def stored(
    number: int, *, decided: Decision | None = None, deadline_ms: int = NOW_MS + DURATION_MS, **more
):
    identity = make_id(NOW_MS - 10_000 + number % 5_000, 5, 1, number)
    begun = Begun(
        identity,
        f"k{number}",
        fingerprint=b"",
        flow="sample",
        version=1,
        input=INPUT,
        began_ms=NOW_MS,
        deadline_ms=deadline_ms,
        duration_ms=DURATION_MS,
    )
    if decided is None:
        return StoredTransaction(begun, TransactionState.PREPARING, **more)
    state = TransactionState.COMMITTING if decided is Decision.COMMIT else TransactionState.ABORTING
    return StoredTransaction(begun, state, Decided(identity, decided, NOW_MS), **more)


class RecoveryBench:
    """A core whose log and services answer on the next tick, except services that are down."""

    def __init__(self, down: frozenset[str] = frozenset()) -> None:
        self.core = Coordinator({("sample", 1): SAGA}, open_max=10)
        self.down = down
        self.now_ms = NOW_MS
        self.commands_by_slice: list[int] = []
        self.decided: dict[str, Decided] = {}
        self.adopted = 0
        self.ended: dict[str, int] = {}
        self.first_sent_ms: dict[str, int] = {}

    def adopt(self, open_: list[StoredTransaction]) -> None:
        self.adopted = len(open_)
        self.decided = {s.begun.transaction: s.decided for s in open_ if s.decided is not None}
        self.pending = self.core.take_partitions({5: 2}, open_, self.now_ms)

    def run_slice(self) -> None:
        effects = self.pending
        self.pending = Effects()
        self.now_ms = self.now_ms + INTERVAL_MS
        commands = [
            command for service in effects.commands for command in effects.commands[service]
        ]
        self.commands_by_slice.append(len(commands))
        for command in commands:
            self.first_sent_ms.setdefault(command.transaction, self.now_ms)
        replies = [
            answer(c)
            for service, sent in effects.commands.items()
            if service not in self.down
            for c in sent
        ]
        self.pending.include(self.core.receive(replies, self.now_ms))
        self.pending.include(
            self.core.appended([(r, self.store(r)) for r in effects.records], self.now_ms)
        )
        self.pending.include(self.core.tick(self.now_ms))

    def store(self, record: Record) -> AppendResult:
        if isinstance(record, Decided):
            return AppendResult(
                AppendStatus.STORED, self.decided.setdefault(record.transaction, record)
            )
        if isinstance(record, Ended):
            self.ended[record.transaction] = self.now_ms
        return AppendResult(AppendStatus.STORED)

    def run(self, until_ms: int) -> None:
        while len(self.ended) < self.adopted and self.now_ms < until_ms:
            self.run_slice()
        self.run_slice()


def answer(command: Command) -> Reply:
    status = Status.YES if command.kind is Kind.PREPARE else Status.ACK
    return Reply(command.transaction, command.step, command.kind, command.attempt, status)
