"""Tests the fault-free phase's checks on synthetic histories, and the default run's coverage."""

from __future__ import annotations

from collections import Counter

import pytest

from raytx.actors.shop.saga import app as shop
from raytx.orchestrator.shard.actor import Shard
from raytx.testing import Options, Simulator, Workload
from raytx.testing.simulation import schedule
from raytx.testing.simulation.observers.guarantees import Guarantee
from raytx.testing.simulation.seeded_random import SeededRandom
from raytx.wire.log_messages import AppendRequest, EpochRecord
from raytx.wire.messages import (
    ClientBundle,
    Command,
    CommandBundle,
    Kind,
    LockWait,
    OutcomeBundle,
    OutcomeMessage,
    OutcomeStatus,
    Reply,
    ReplyBundle,
    Status,
    SubmitRequest,
)
from raytx.wire.records import Decided, Decision, Parked, Staged, encode
from raytx.wire.replacements import Replacement
from simulation.engine.observers.calm_phase import CalmPhase, Deadlocks

Sent = tuple[str, bytes]


def submit(number: int = 1) -> Sent:
    return "exchange", encode(
        ClientBundle(1, "c", [SubmitRequest(number, "key", "saga", input=b"", duration_ms=0)])
    )


def command(attempt: int, kind: Kind = Kind.PREPARE) -> Sent:
    return "commands", encode(
        CommandBundle(
            schema=1,
            sender="",
            incarnation="",
            commands=[Command("t", "s", kind, attempt, epoch=1, operation="op")],
        )
    )


def reply(status: Status) -> Sent:
    return "replies", encode(
        ReplyBundle(1, [Reply("t", "s", Kind.PREPARE, attempt=1, status=status)])
    )


OUTCOME = "outcomes", encode(OutcomeBundle(1, [OutcomeMessage(1, "t", OutcomeStatus.COMMITTED)]))
DECIDED = (
    "append",
    encode(
        AppendRequest(
            schema=1,
            shard=0,
            incarnation="",
            sequence=1,
            records=[EpochRecord(1, Decided("t", Decision.COMMIT, 0))],
        )
    ),
)
COMMIT = command(1, Kind.COMMIT)
POLL = ("poll", b"")
INQUIRY = ("owner", b"")
ROLLBACK = command(1, Kind.ROLLBACK)


def replaced(number: int, step: str, transaction: str = "t") -> Sent:
    stage = Staged(
        transaction,
        number,
        at_ms=0,
        answers=[],
        steps=[],
        abandoned=[step],
        replaces=Replacement(0, False),
    )
    return "append", encode(
        AppendRequest(
            schema=1, shard=0, incarnation="", sequence=1, records=[EpochRecord(1, stage)]
        )
    )


def reported(history: list[Sent | Command | int | str]) -> str:
    """Replay messages, pauses in ms, queued commands, and calls to the phase's methods."""
    now_ms = 0
    texts = []
    phase = CalmPhase(lambda: now_ms, texts.append)
    for event in history:
        if isinstance(event, int):
            now_ms += event
        elif isinstance(event, Command):
            phase.queued([event])
        elif isinstance(event, str):
            getattr(phase, event)()
        else:
            phase.sent(*event)
    return "\n".join(texts)


@pytest.mark.parametrize(
    ("history", "text"),
    [
        ([submit(), submit()], "('request', 1) was sent twice"),
        ([OUTCOME, OUTCOME], "('outcome of request', 1) was sent twice"),
        ([DECIDED, DECIDED], "was sent twice"),
        ([command(1), command(2)], "('PREPARE', 't', 's', 0) was sent twice"),
        ([command(1), reply(Status.NOT_YET), command(2), command(2)], "2) was sent twice"),
        ([submit(), COMMIT, COMMIT], "('COMMIT', 't', 's', 0) was sent twice"),
        ([replaced(0, "s"), ROLLBACK, ROLLBACK], "was sent twice"),
        ([replaced(0, "s"), ROLLBACK, replaced(0, "s", "other"), ROLLBACK], "was sent twice"),
        ([replaced(0, "s"), ROLLBACK, replaced(1, "s.r1"), ROLLBACK, ROLLBACK], "was sent twice"),
        (["asked", 101, submit()], "undone for 101 ms, until exchange"),
        (["asked", OUTCOME, 500, "answered"], "until a caller's answer"),
        ([DECIDED, 1_000, COMMIT], "undone for 1000 ms"),
        (["asked", reply(Status.WORKING), reply(Status.YES), 200, DECIDED], "undone for 200 ms"),
        (
            [Command("t", "s", Kind.PREPARE, attempt=1, epoch=1, operation="op"), 300, command(1)],
            "queued for 300 ms",
        ),
        ([submit(), POLL, POLL, POLL, POLL], "4 empty calls for 1 messages"),
        ([command(1), reply(Status.YES), INQUIRY], "asks for a decision"),
    ],
)
def test_a_needless_message_or_wait_is_reported(history: list, text: str) -> None:
    assert text in reported(history)


@pytest.mark.parametrize(
    "history",
    [
        ["asked", submit(), 100, command(1), reply(Status.YES), OUTCOME, "answered", 900, "asked"],
        ["asked", command(1), reply(Status.NOT_YET), 900, INQUIRY, command(2)],
        ["asked", command(1), reply(Status.ERROR), 900, command(2)],
        [submit(1), COMMIT, submit(2), COMMIT],
        [replaced(0, "s"), ROLLBACK, replaced(1, "s.r1"), ROLLBACK],
    ],
)
def test_a_justified_retry_or_wait_is_not_reported(history: list) -> None:
    assert reported(history) == ""


def test_a_decision_behind_a_refused_begun_leaves_no_work() -> None:
    now_ms = 0
    texts = []
    phase = CalmPhase(lambda: now_ms, texts.append)
    phase.sent(*DECIDED)
    phase.not_begun(["t"])
    now_ms = 1_000
    phase.asked()
    assert texts == []


def test_a_record_that_the_log_left_unanswered_may_be_sent_once_more() -> None:
    texts = []
    phase = CalmPhase(lambda: 0, texts.append)
    phase.sent(*DECIDED)
    phase.unanswered([Decided("t", Decision.COMMIT, 0)])
    phase.sent(*DECIDED)
    assert texts == []
    phase.sent(*DECIDED)
    assert "was sent twice" in texts[0]


def test_only_a_lasting_cycle_of_waits_is_a_deadlock() -> None:
    deadlocks = Deadlocks()

    def waits(waiter: str, holder: str, now_ms: int, execution: int = 1) -> set[str]:
        lock = LockWait("key", holder)
        reply = Reply(
            waiter,
            "s",
            Kind.PREPARE,
            attempt=1,
            status=Status.WORKING,
            execution=execution,
            lock=lock,
        )
        return set(deadlocks.waits(reply, now_ms))

    assert waits("a", "b", 0) == waits("b", "a", 0) == waits("a", "b", 5_000) == set()
    assert waits("b", "a", 5_000, execution=2) == set()
    assert waits("b", "a", 5_000) == {"a", "b"}
    assert waits("b", "a", 9_000) == set()


def test_a_later_step_that_waits_for_the_same_holder_begins_a_new_wait() -> None:
    deadlocks = Deadlocks()

    def waits(waiter: str, step: str, holder: str, now_ms: int) -> set[str]:
        reply = Reply(
            waiter,
            step,
            Kind.PREPARE,
            attempt=1,
            status=Status.WORKING,
            lock=LockWait("key", holder),
        )
        return set(deadlocks.waits(reply, now_ms))

    assert waits("a", "first", "b", 0) == waits("b", "only", "a", 0) == set()
    assert waits("b", "only", "a", 5_000) == waits("a", "second", "b", 5_000) == set()
    assert waits("b", "only", "a", 10_000) == set()
    assert waits("a", "second", "b", 10_000) == {"a", "b"}


def test_the_first_seeds_of_the_shop_reach_the_rare_paths(monkeypatch: pytest.MonkeyPatch) -> None:
    reached = Counter[str]()
    findings = schedule.findings

    def observed(cluster):
        reached["parking"] += bool(cluster.parked)
        reached["purge"] += bool(
            cluster.decisions.keys() - cluster.log.contents.transactions.keys()
        )
        reached["reload"] += any(what in ("reloaded", "stop") for _, what, _ in cluster.trace)
        reached["calm phase"] += cluster.calm is not None and not cluster.calm.disturbed
        reached["overload"] += any(one.outcome.code == "E_OVERLOADED" for one in cluster.answers)
        return findings(cluster)

    monkeypatch.setattr(schedule, "findings", observed)
    simulator = Simulator(Workload(shop, "place_order"))
    for seed in range(500):
        drawn = simulator.workload.draw(SeededRandom(seed))
        needs = {
            "parking": drawn.attempts_max,
            "purge": True,
            "reload": drawn.reloads,
            "calm phase": drawn.calm,
            "overload": drawn.open_max == 1,
        }
        if any(is_possible and reached[path] < 2 for path, is_possible in needs.items()):
            assert simulator.run(seed).violation is None
    assert min(reached.values()) >= 2, reached


def test_a_late_timer_is_reported(monkeypatch: pytest.MonkeyPatch) -> None:
    simulator = Simulator(Workload(shop, "place_order"))
    tick = Shard._tick
    monkeypatch.setattr(
        Shard, "_tick", lambda shard: shard._process.loop.call_later(0.02, tick, shard)
    )
    assert simulator.run(1, Options(transient=0.5)).violation == (
        Guarantee.EFFICIENT,
        "a timer of shard-0/1 is 20 ms late",
    )


def test_a_transient_error_aborts_if_only_one_attempt_is_allowed() -> None:
    simulator = Simulator(Workload(shop, "place_order"))
    patient, impatient = (
        simulator.run(1, Options(transactions=4, transient=0.5, attempts_max=most))
        for most in (0, 1)
    )
    assert patient.violation is None
    assert impatient.violation is None
    assert impatient.aborted > patient.aborted


def test_only_parked_work_may_repeat_a_providers_prepare_and_only_once_per_execution() -> None:
    def execution(number: int) -> Sent:
        locking = Command(
            "t", "lock", Kind.PREPARE, attempt=1, epoch=1, operation="op", execution=number
        )
        return "commands", encode(
            CommandBundle(schema=1, sender="", incarnation="", commands=[locking])
        )

    record = EpochRecord(1, Parked("t", step="", code="E_TIMEOUT", message="too late", at_ms=0))
    parked = (
        "append",
        encode(AppendRequest(schema=1, shard=0, incarnation="", sequence=1, records=[record])),
    )
    first = [execution(1), command(1)]
    second = [execution(2), command(1)]
    assert reported([*first, parked, *second]) == ""
    assert "sent twice" in reported([*first, *second])
    assert "sent twice" in reported([*first, parked, *second, command(1)])
