"""A request builder that hangs kills its shard until its transaction is quarantined."""

from __future__ import annotations

from itertools import count
from typing import TYPE_CHECKING

import pytest
from pydantic import BaseModel

from raytx.definitions.definition import Context, Step, encode_plain
from raytx.definitions.saga import Saga
from raytx.orchestrator.core.coordinator import Coordinator
from raytx.orchestrator.core.effects import Effects, ReplyTo
from raytx.orchestrator.transaction_log.store import LogStore
from raytx.storage.sqlite.schema import create_log
from raytx.storage.sqlite.tables import SqliteLogTables
from raytx.wire.log_messages import AppendRequest, EpochRecord, TakeRequest
from raytx.wire.messages import Command, Kind, OutcomeMessage, Reply, Status, SubmitRequest

if TYPE_CHECKING:
    from pathlib import Path

ALL = list(range(256))
# The watchdog kills the process after this time.
STUCK_MS = 60_000
DEADLINE_MS = 3_600_000
QUARANTINE_AFTER = 3
INNOCENT = [f"innocent-{n}" for n in range(5)]


class ServiceModel:
    """A participant that agrees to everything."""

    def handle(self, command: Command) -> Reply:
        status = Status.YES if command.kind is Kind.PREPARE else Status.ACK
        return Reply(
            command.transaction,
            command.step,
            command.kind,
            command.attempt,
            status,
            result=encode_plain({}),
        )


class EndedError(BaseException):
    """The process dies while user code is running, so its current work has no effect."""


class Input(BaseModel):
    loops_in: str = ""


def build(step: str):
    def built(context: Context) -> dict[str, str]:
        if context.input.loops_in == step:
            raise EndedError
        return {}

    return built


SAGA = Saga(
    name="order",
    input=Input,
    steps=[
        Step(name="stock", service="stock", request=build("stock"), compensation="undo"),
        Step(name="pay", service="pay", request=build("pay"), after=["stock"], compensation="undo"),
        Step(name="tell", service="tell", request=build("tell"), after=["pay"], after_commit=True),
    ],
)


class Deployment:
    """A real log, successive cores, and participants with the real ledger."""

    def __init__(self, path: Path) -> None:
        self.now_ms = 1_700_000_000_000
        self.services = {name: ServiceModel() for name in ("stock", "pay", "tell")}
        create_log(path)
        self.log = LogStore(
            SqliteLogTables(path, "run"), "run", 7 * 24 * 3_600_000, clock=lambda: self.now_ms
        )
        self.told: dict[int, OutcomeMessage] = {}
        self.lives = 0
        self.sequence = count(1)

    def live(self, submits: list[tuple[ReplyTo, SubmitRequest]]) -> bool:
        """Run one incarnation of the shard; return whether it survived to finish all it could."""
        self.lives += 1
        self.core = Coordinator(
            {("order", 1): SAGA}, open_max=100, quarantine_after=QUARANTINE_AFTER
        )
        taken = self.log.take(
            TakeRequest(
                schema=1,
                shard=0,
                incarnation=f"life-{self.lives}",
                partitions=ALL,
                pid=1,
                deployment_run="run",
            ),
            self.now_ms,
        )
        try:
            self.run(
                self.core.take_partitions(
                    dict(zip(ALL, taken.epochs, strict=True)), taken.open, self.now_ms
                )
            )
            self.run(self.core.submit(submits, self.now_ms))
            for _ in range(200):
                if (due_ms := self.core.next_due_ms) is not None:
                    self.now_ms = max(self.now_ms, due_ms)
                    self.run(self.core.tick(self.now_ms))
        except EndedError:
            self.now_ms += STUCK_MS
            return False
        return True

    def run(self, effects: Effects) -> None:
        waiting = [effects]
        while waiting:
            now = waiting.pop(0)
            self.now_ms += 1
            self.told.update((caller.number, outcome) for caller, outcome in now.outcomes)
            assert not now.lookups
            if now.records:
                waiting.append(self.append(now))
            waiting += [
                self.core.receive(
                    [self.services[name].handle(command) for command in commands], self.now_ms
                )
                for name, commands in now.commands.items()
            ]

    def append(self, effects: Effects) -> Effects:
        records = [
            EpochRecord(self.core.epochs[int(record.transaction[12:14], 16)], record)
            for record in effects.records
        ]
        request = AppendRequest(
            schema=1,
            shard=0,
            incarnation=f"life-{self.lives}",
            sequence=next(self.sequence),
            records=records,
        )
        (reply,) = self.log.append([request], self.now_ms)
        return self.core.appended(
            list(zip(effects.records, reply.results, strict=True)), self.now_ms
        )


def submit(number: int, key: str, loops_in: str = "") -> tuple[ReplyTo, SubmitRequest]:
    return ReplyTo("client", number), SubmitRequest(
        number, key, "order", SAGA.encode_input(Input(loops_in=loops_in)), DEADLINE_MS
    )


@pytest.fixture
def deployment(tmp_path: Path):
    made = Deployment(tmp_path / "log.sqlite")
    yield made
    made.log.close()


@pytest.mark.parametrize(
    ("loops_in", "status", "code"),
    [
        ("stock", "ABORTED", "E_QUARANTINED"),
        ("pay", "ABORTED", "E_QUARANTINED"),
        # The transaction is already decided, so its remaining step is parked.
        ("tell", "COMMITTED", ""),
    ],
)
def test_the_harmful_transaction_is_quarantined_and_the_others_commit(
    deployment: Deployment, loops_in: str, status: str, code: str, occurred
) -> None:
    submits = [submit(0, "stuck", loops_in), *(submit(n, key) for n, key in enumerate(INNOCENT, 1))]
    assert not deployment.live(submits)
    while not deployment.live([]):
        assert deployment.lives < 20
    assert QUARANTINE_AFTER < deployment.lives <= QUARANTINE_AFTER + 3
    assert deployment.live(submits), "asked again under the same keys"
    assert {deployment.told[n].status.name for n in range(1, 6)} == {"COMMITTED"}
    assert deployment.told[0].status.name == status
    assert deployment.told[0].code == code
    assert deployment.log.open_count == (loops_in == "tell")
    occurred("stuck_process", "poison_transaction")
