"""Answers to inquiries follow the saga's reversed order of rollbacks too."""

from __future__ import annotations

from pydantic import BaseModel

from raytx.definitions.definition import RollbackOrder, Step, encode_plain
from raytx.definitions.saga import Saga
from raytx.errors import ErrorCode
from raytx.orchestrator.core.coordinator import Coordinator
from raytx.orchestrator.core.effects import Effects, ReplyTo
from raytx.wire.log_messages import AppendResult, AppendStatus
from raytx.wire.messages import Inquiry, Kind, Reply, Status, SubmitRequest
from raytx.wire.records import Begun, Decided, Decision
from raytx.wire.statuses import FailingStep


class Nothing(BaseModel):
    pass


def step(name: str, *after: str) -> Step:
    return Step(name=name, service="s", request=lambda ctx: {}, after=after, compensation="undo")


def appended(core: Coordinator, effects: Effects) -> Effects:
    (record,) = effects.records
    assert isinstance(record, Begun | Decided)
    decided = record if isinstance(record, Decided) else None
    return core.appended([(record, AppendResult(AppendStatus.STORED, decided))], 1_000)


def aborting() -> tuple[Coordinator, str, Effects]:
    """Steps a, b after a, and c; c has refused, and the ABORT is durable."""
    steps = [step("a"), step("b", "a"), step("c")]
    saga = Saga(name="sample", input=Nothing, rollback_order=RollbackOrder.REVERSED, steps=steps)
    core = Coordinator({("sample", 1): saga}, open_max=10)
    core.take_partitions(dict.fromkeys(range(256), 1), [], 1_000)
    begun = core.submit(
        [
            (
                ReplyTo("client", 1),
                SubmitRequest(
                    number=1, key="k", flow="sample", input=encode_plain({}), duration_ms=0
                ),
            )
        ],
        1_000,
    )
    transaction = begun.records[0].transaction
    appended(core, begun)
    for name, status in (("a", Status.YES), ("b", Status.YES), ("c", Status.NO)):
        effects = core.receive(
            [
                Reply(
                    transaction,
                    name,
                    Kind.PREPARE,
                    attempt=1,
                    status=status,
                    result=encode_plain({}),
                )
            ],
            1_000,
        )
    return core, transaction, appended(core, effects)


def settled(core: Coordinator, transaction: str, name: str) -> list[tuple[str, Kind]]:
    commands, absent = core.inquire([Inquiry(transaction, name, 1)])
    assert absent == []
    return [(command.step, command.kind) for command in commands]


def test_an_inquiry_does_not_roll_a_step_back_out_of_order() -> None:
    core, transaction, effects = aborting()
    assert {command.step for command in effects.commands["s"]} == {"b", "c"}
    assert settled(core, transaction, "b") == [("b", Kind.ROLLBACK)]
    # The empty prepare tells the service that the step has a reason to wait.
    assert settled(core, transaction, "a") == [("a", Kind.PREPARE)]


def test_a_rollback_that_keeps_failing_is_reported_with_its_error() -> None:
    core, transaction, _ = aborting()
    for attempt in (1, 2):
        assert list(core.failing_steps) == []
        reply = Reply(transaction, "b", Kind.ROLLBACK, attempt, Status.ERROR, "E_MINE", "a bug")
        core.receive([reply], attempt * 1_000)
        core.tick(attempt * 1_000 + 999)
    assert list(core.failing_steps) == [
        FailingStep(
            transaction,
            "b",
            "s",
            attempts=3,
            code="E_MINE",
            message="a bug",
            is_decided=True,
            is_locking=False,
        )
    ]


def test_an_inquiry_rolls_a_step_back_once_the_later_steps_have_acknowledged() -> None:
    core, transaction, _ = aborting()
    core.receive([Reply(transaction, "b", Kind.ROLLBACK, attempt=1, status=Status.ACK)], 1_000)
    assert settled(core, transaction, "a") == [("a", Kind.ROLLBACK)]


def test_a_parked_step_delays_the_steps_before_it() -> None:
    core, transaction, _ = aborting()
    core.receive(
        [
            Reply(
                transaction,
                "b",
                Kind.ROLLBACK,
                attempt=1,
                status=Status.VIOLATION,
                code=ErrorCode.VIOLATION,
            )
        ],
        1_000,
    )
    assert settled(core, transaction, "a") == [("a", Kind.PREPARE)]


def test_a_commit_waits_for_no_other_step() -> None:
    saga = Saga(
        name="sample",
        input=Nothing,
        rollback_order=RollbackOrder.REVERSED,
        steps=[step("a"), step("b", "a")],
    )
    core = Coordinator({("sample", 1): saga}, open_max=10)
    core.take_partitions(dict.fromkeys(range(256), 1), [], 1_000)
    begun = core.submit(
        [
            (
                ReplyTo("client", 1),
                SubmitRequest(
                    number=1, key="k", flow="sample", input=encode_plain({}), duration_ms=0
                ),
            )
        ],
        1_000,
    )
    transaction = begun.records[0].transaction
    appended(core, begun)
    for name in ("a", "b"):
        effects = core.receive(
            [
                Reply(
                    transaction,
                    name,
                    Kind.PREPARE,
                    attempt=1,
                    status=Status.YES,
                    result=encode_plain({}),
                )
            ],
            1_000,
        )
    (decided,) = effects.records
    assert isinstance(decided, Decided)
    assert decided.decision is Decision.COMMIT
    # The decision is not durable yet.
    assert settled(core, transaction, "a") == [("a", Kind.PREPARE)]
    appended(core, effects)
    assert settled(core, transaction, "a") == [("a", Kind.COMMIT)]


def test_a_step_missing_from_the_saga_waits_for_no_other_step() -> None:
    core, transaction, _ = aborting()
    assert settled(core, transaction, "of another version") == [
        ("of another version", Kind.ROLLBACK)
    ]
