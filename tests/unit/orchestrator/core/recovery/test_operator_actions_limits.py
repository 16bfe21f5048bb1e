"""Operator actions with wrong ids, during a drain, and with messages in flight."""

from __future__ import annotations

import pytest
from pydantic import BaseModel

from raytx.definitions.definition import Step, encode_plain
from raytx.definitions.saga import Saga
from raytx.orchestrator.core.coordinator import Coordinator
from raytx.orchestrator.core.effects import Effects, ReplyTo
from raytx.retry import RetryPolicy
from raytx.wire.log_messages import AppendResult, AppendStatus
from raytx.wire.messages import (
    ActKind,
    ActRequest,
    Command,
    Kind,
    OutcomeStatus,
    Reply,
    Status,
    SubmitRequest,
)
from raytx.wire.records import (
    Begun,
    Decided,
    Decision,
    Ended,
    Parked,
    Record,
    Resolved,
    StoredTransaction,
    TransactionState,
)

ONCE = RetryPolicy(attempts_max=1, backoff_ms=10, backoff_ms_max=20)


class Order(BaseModel):
    """No input."""


SAGA = Saga(
    name="order",
    input=Order,
    steps=[
        Step(
            name="hold",
            service="stock",
            request=lambda _: {},
            compensation="release",
            finish_retry=ONCE,
        ),
        Step(
            name="tell",
            service="mail",
            after=("hold",),
            after_commit=True,
            request=lambda _: {},
            finish_retry=ONCE,
        ),
    ],
)


class Shard:
    """A core whose records are durable at once; its commands wait in `sent`."""

    def __init__(self, *stored: StoredTransaction, epoch: int = 1) -> None:
        self.core = Coordinator({("order", 1): SAGA}, open_max=10)
        self.log: list[Record] = []
        self.sent: dict[str, Command] = {}
        self.told: list = []
        self.withdrawn: list = []
        self.now_ms = 1_000
        self.apply(self.core.take_partitions(dict.fromkeys(range(256), epoch), stored, self.now_ms))

    def apply(self, effects: Effects) -> None:
        self.told += [outcome for _, outcome in effects.outcomes]
        self.withdrawn += effects.withdrawn
        for commands in effects.commands.values():
            self.sent.update({command.step: command for command in commands})
        if effects.records:
            self.log += effects.records
            self.apply(
                self.core.appended(
                    [
                        (
                            record,
                            AppendResult(
                                AppendStatus.STORED, record if isinstance(record, Decided) else None
                            ),
                        )
                        for record in effects.records
                    ],
                    self.now_ms,
                )
            )

    def submit(self) -> str:
        request = SubmitRequest(
            number=1, key="k", flow="order", input=encode_plain({}), duration_ms=0
        )
        self.apply(self.core.submit([(ReplyTo("c", 1), request)], self.now_ms))
        return self.log[0].transaction

    def answer(self, step: str, status: Status, code: str = "") -> None:
        command = self.sent.pop(step)
        self.now_ms += 1
        self.apply(
            self.core.receive(
                [
                    Reply(
                        command.transaction,
                        step,
                        command.kind,
                        command.attempt,
                        status,
                        code,
                        message="",
                        result=encode_plain({}),
                    )
                ],
                self.now_ms,
            )
        )

    def resolve(self, transaction: str, step: str) -> None:
        self.apply(
            self.core.act(
                ReplyTo("op", 7),
                ActRequest(
                    number=7,
                    kind=ActKind.RESOLVE,
                    transaction=transaction,
                    who="ada",
                    reason="seen with my own eyes",
                    at_ms=5,
                    step=step,
                ),
                self.now_ms,
            )
        )


def parked_perform() -> tuple[Shard, str]:
    """A committed order whose mail cannot be sent, so the step is parked and retried slowly."""
    shard = Shard()
    transaction = shard.submit()
    shard.answer("hold", Status.YES)
    shard.answer("hold", Status.ACK)
    shard.answer("tell", Status.ERROR, "E_SERVICE_ERROR")
    assert isinstance(shard.log[-1], Parked)
    shard.now_ms += 10_000
    shard.apply(shard.core.tick(shard.now_ms))
    assert shard.sent["tell"].attempt == 2
    return shard, transaction


def parked_commit() -> tuple[Shard, str]:
    """A committed order whose hold the service refuses to commit."""
    shard = Shard()
    transaction = shard.submit()
    shard.answer("hold", Status.YES)
    shard.answer("hold", Status.ERROR, "E_SERVICE_ERROR")
    assert isinstance(shard.log[-1], Parked)
    return shard, transaction


@pytest.mark.parametrize("transaction", ["", "nonsense", "z" * 32, "0" * 31, "0" * 14])
@pytest.mark.parametrize("kind", list(ActKind))
def test_an_operator_action_needs_a_valid_id(transaction: str, kind: ActKind) -> None:
    core = Coordinator({("order", 1): SAGA}, open_max=10)
    core.take_partitions(dict.fromkeys(range(256), 1), [], 1_000)
    effects = core.act(
        ReplyTo("op", 1),
        ActRequest(number=1, kind=kind, transaction=transaction, who="ada", reason="", at_ms=1),
        1_000,
    )
    ((_, outcome),) = effects.outcomes
    assert outcome.status == OutcomeStatus.REJECTED
    assert outcome.code == "E_INVALID_INPUT"
    assert not effects.records


def test_an_ended_transaction_that_awaits_a_ledger_is_not_open() -> None:
    """A drain compares the open counts of the shards and the log, so they must agree."""
    shard, transaction = parked_commit()
    shard.resolve(transaction, "hold")
    shard.answer("tell", Status.ACK) if "tell" in shard.sent else None
    # The mail step needs a result that only the commit's acknowledgement carries, so resolve it
    # too.
    if not isinstance(shard.log[-1], Ended):
        shard.resolve(transaction, "tell")
    assert any(isinstance(record, Ended) for record in shard.log)
    assert shard.core.open_count == 0


def test_a_resolved_perform_is_not_sent_again() -> None:
    """The shard may still have the step's last message queued for the next connection."""
    shard, transaction = parked_perform()
    shard.resolve(transaction, "tell")
    assert [type(record) for record in shard.log][-2:] == [Resolved, Ended]
    assert shard.withdrawn == [("mail", transaction, "tell")]


def test_a_resolved_commit_is_resent_until_the_ledger_confirms_it() -> None:
    shard, transaction = parked_commit()
    shard.resolve(transaction, "hold")
    assert shard.withdrawn == []
    shard.now_ms += 10_000
    shard.apply(shard.core.tick(shard.now_ms))
    assert shard.sent["hold"].kind is Kind.COMMIT


def test_a_restarted_shard_repeats_resolved_steps_and_does_not_count_them_as_open() -> None:
    shard, transaction = parked_commit()
    begun, decided = shard.log[:2]
    assert isinstance(begun, Begun)
    assert isinstance(decided, Decided)
    resolved = Resolved(transaction, "hold", Decision.COMMIT, "ada", reason="", at_ms=5)
    later = Shard(
        StoredTransaction(
            begun,
            TransactionState.COMMITTED,
            decided,
            ended_ms=9,
            parked=[],
            recoveries=0,
            resolved=[resolved],
        ),
        epoch=2,
    )
    assert later.core.open_count == 0
    assert later.sent["hold"].kind is Kind.COMMIT
    later.answer("hold", Status.ACK)
    # The step's ledger now agrees with the resolution.
    assert [type(record) for record in later.log] == [Parked]
    assert not later.core._open.by_id
