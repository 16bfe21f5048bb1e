"""Flows that wait: sleeping, events, timeouts, cancels, the wake quota, and faults after a wake."""

from __future__ import annotations

from datetime import timedelta
from typing import Any

import pytest

from raytx import Step
from raytx.definitions.definition import decode_plain, encode_plain
from raytx.orchestrator.core.commit.inquiries import is_asleep
from raytx.orchestrator.core.effects import Lookup, ReplyTo, Subscriber
from raytx.wire.messages import ActKind, Kind, Status, first_execution
from raytx.wire.records import Parked, TransactionState
from unit.orchestrator.core.flows.flow_bench import (
    DAY_MS,
    FlowBench,
    Number,
    add,
    approval,
    flow_of,
    take,
)

PREPARE, COMMIT, ROLLBACK, PERFORM = Kind
ACCEPTED = ("ACCEPTED", "")
RETRY = ("RETRY", "E_NOT_READY")
WAITING = ("WAITING", "")
CANCELLED = ("ABORTED", "E_CANCELLED")
SORRY = Step(
    name="sorry", service="stock", operation="mail", after_abort=True, request=lambda _: {}
)


async def reviewed(tx, _) -> Number:
    await take(tx, 3, name="hold")
    verdict = await tx.wait(approval, timeout=timedelta(days=3))
    return await take(tx, verdict.n, name="ship")


async def buggy(tx, _) -> None:
    await take(tx, 3, name="hold")
    await tx.wait(approval, timeout=timedelta(days=3))
    await add(tx)
    raise KeyError("oops")


def asleep(flow: Any = reviewed, **options: Any) -> FlowBench:
    bench = FlowBench(flow, **options)
    assert bench.said(bench.submit()) == WAITING
    return bench


def test_a_sleeper_leaves_memory_and_its_callers_learn_what_it_waits_for() -> None:
    bench = asleep()
    assert bench.core.open_count == 0
    assert bench.core.service_limits.services["stock"].waiting == 0
    bench.wait(DAY_MS)
    bench.restart()
    for answer in (bench.answers[n] for n in (1, bench.lookup(), bench.submit())):
        assert answer.transaction == bench.id()
        assert answer.wait.event == "approval"
        assert answer.wait.until_ms - answer.wait.since_ms == 3 * DAY_MS
        assert [(one.step, decode_plain(one.result)) for one in answer.results] == [
            ("hold", {"n": 3})
        ]
    assert bench.said(bench.submit(n=2)) == ("REJECTED", "E_KEY_CONFLICT")
    assert bench.core.open_count == 0
    assert bench.steps(PREPARE) == ["hold"]


def test_an_event_wakes_a_sleeper_without_a_poll() -> None:
    bench = asleep()
    bench.wait(2 * DAY_MS)
    assert bench.said(bench.signal(7)) == ACCEPTED
    assert bench.steps(PREPARE) == ["hold", "ship"]
    assert bench.steps(COMMIT) == ["hold", "ship"]
    assert decode_plain(bench.answers[bench.lookup()].value) == {"n": 7}
    assert bench.core.counts.decided["order", ""].sum == 0


def test_an_early_event_is_kept_and_callers_are_not_told_to_wait() -> None:
    bench = FlowBench(reviewed)
    bench.silent = {"hold"}
    number = bench.submit()
    assert bench.said(bench.signal(7)) == ACCEPTED
    bench.silent = set()
    bench.reply(bench.sent[0], Status.YES, result=encode_plain({"n": 3}))
    assert bench.said(number) == RETRY
    assert bench.said(bench.lookup()) == ("COMMITTED", "")


def test_a_wait_times_out_and_leaves_no_hold() -> None:
    bench = asleep()
    bench.wait(3 * DAY_MS - 1)
    assert bench.said(bench.lookup()) == WAITING
    bench.now_ms += 1
    assert bench.said(bench.lookup()) == RETRY
    bench.wait(0)
    assert bench.said(bench.lookup()) == ("ABORTED", "E_WAIT_TIMEOUT")
    assert bench.steps(ROLLBACK) == ["hold"]
    late = bench.signal()
    assert bench.said(late) == ("REJECTED", "E_TOO_LATE")
    reason = bench.answers[bench.lookup()].message
    assert bench.answers[late].message.endswith(f"already aborted with E_WAIT_TIMEOUT: {reason}")


def test_a_short_timer_needs_no_poll() -> None:
    async def delayed(tx, _) -> None:
        await tx.sleep_until(tx.now + timedelta(milliseconds=250))
        await take(tx)

    bench = asleep(delayed)
    bench.tick(249)
    assert bench.sent == []
    bench.tick(21)
    assert bench.steps(COMMIT) == ["take"]


@pytest.mark.parametrize(
    ("signal", "code", "says"),
    [
        ({"key": "other"}, "E_UNKNOWN", "no key 'other'"),
        ({"event": "aproval"}, "E_UNKNOWN_EVENT", "it has approval"),
        ({"n": "many"}, "E_INVALID_INPUT", "event approval: n"),
        ({"body": b"\xc1"}, "E_INVALID_INPUT", "not msgpack"),
        ({"item": "a\nb"}, "E_INVALID_INPUT", "item must be"),
        ({"body": encode_plain("x" * 70_000)}, "E_TOO_LARGE", "the limit is 65536"),
    ],
)
def test_a_bad_event_gets_its_own_error_and_changes_nothing(
    signal: dict[str, Any], code: str, says: str
) -> None:
    bench = asleep()
    answer = bench.answers[bench.signal(**signal)]
    assert answer.status.name == "REJECTED"
    assert answer.code == code
    assert says in answer.message
    assert bench.said(bench.lookup()) == WAITING
    assert bench.stored().flow.events == []


def test_the_first_event_wins_even_after_the_flow_ended_and_its_version_was_removed() -> None:
    bench = asleep()
    bench.signal(7)
    assert bench.said(bench.signal("7")) == ACCEPTED
    assert bench.said(bench.signal(8)) == ("REJECTED", "E_EVENT_CONFLICT")
    bench.restart(flow_of(reviewed, version=2))
    assert bench.said(bench.signal(7)) == ACCEPTED
    assert bench.said(bench.signal(8)) == ("REJECTED", "E_EVENT_CONFLICT")
    assert bench.said(bench.signal(7, item="other")) == ("REJECTED", "E_TOO_LATE")


@pytest.mark.parametrize("by_operator", [False, True])
def test_a_cancel_rolls_a_sleeper_back_without_running_it(by_operator: bool) -> None:
    bench = asleep(flow_of(reviewed, steps=[SORRY]))
    number = bench.act(ActKind.CANCEL) if by_operator else bench.cancel()
    assert bench.said(number) == CANCELLED
    assert bench.answers[number].applied is True
    assert [command.kind for command in bench.sent] == [PREPARE, ROLLBACK, PERFORM]
    assert bench.stored().state == TransactionState.ABORTED
    assert list(bench.core.counts.decided) == [("order", "E_CANCELLED")]


def test_an_operator_cannot_retry_or_resolve_a_sleeper() -> None:
    bench = asleep()
    assert bench.said(bench.act(ActKind.RESOLVE, "hold")) == ("REJECTED", "E_NOT_RESOLVABLE")
    assert bench.said(bench.act(ActKind.RETRY)) == ("ACTED", "")
    assert bench.said(bench.lookup()) == WAITING


def test_a_cancel_that_races_with_the_start_of_a_wait_still_aborts() -> None:
    bench = FlowBench(reviewed)
    bench.silent = {"hold"}
    submitted = bench.submit()
    bench.silent = set()
    bench.is_log_stopped = True
    bench.reply(bench.sent[0], Status.YES, result=encode_plain({"n": 3}))
    cancelled = bench.cancel()
    bench.start_log()
    assert bench.said(submitted) == CANCELLED
    assert bench.said(cancelled) == CANCELLED
    assert bench.steps(ROLLBACK) == ["hold"]
    assert bench.stored().state == TransactionState.ABORTED


@pytest.mark.parametrize("flow", [reviewed, buggy])
def test_a_cancel_whose_lookup_is_stale_still_aborts_once(flow: Any) -> None:
    bench = asleep(flow)
    stale = bench.stored()
    bench.silent = {"ship"}
    bench.signal()
    bench.silent = set()
    cancel = Lookup(Subscriber(ReplyTo("client", 99), None, cancel=True), "k", "")
    bench.run(bench.core.loaded(cancel, stale, bench.now_ms))
    assert bench.said(99) == CANCELLED
    assert bench.stored().state == TransactionState.ABORTED
    bench.run(bench.core.loaded(cancel, stale, bench.now_ms))
    assert bench.said(99) == RETRY
    assert bench.core.open_count == 0


def test_a_stale_lookup_never_resumes_a_flow() -> None:
    bench = FlowBench(reviewed)
    bench.silent = {"hold"}
    bench.submit()
    stale = bench.stored()
    bench.reply(bench.sent[0], Status.YES, result=encode_plain({"n": 3}))
    lookup = Lookup(Subscriber(ReplyTo("client", 99), None), "k", "")
    bench.run(bench.core.loaded(lookup, stale, bench.now_ms))
    assert bench.said(99) == RETRY
    assert bench.core.open_count == 0
    assert len(bench.sent) == 1


def test_inquiries_about_a_sleeper_keep_its_holds_and_drop_its_locks() -> None:
    bench = asleep()
    assert (is_asleep(bench.stored()), bench.inquire("hold")) == (True, "")
    assert bench.inquire("late", first_execution(1)) == "ROLLBACK"


def test_each_wake_starts_a_one_day_deadline_that_survives_recovery() -> None:
    bench = asleep()
    bench.wait(2 * DAY_MS)
    bench.silent = {"ship"}
    bench.signal()
    bench.now_ms += DAY_MS - 1_000
    bench.restart()
    assert bench.stored().decided is None
    bench.wait(1_000)
    assert bench.stored().decided.code == "E_TIMEOUT"


def test_woken_flows_are_limited_to_a_quarter_of_the_slots_unless_cancelled() -> None:
    bench = FlowBench(reviewed, open_max=8)
    bench.silent = {"ship"}
    for key in "abcde":
        bench.submit(key)
        bench.signal(key=key)
    bench.restart()
    bench.wait(0)
    assert bench.core.open_count == 2
    assert bench.said(bench.lookup("d")) == RETRY
    assert bench.said(bench.cancel("e")) == CANCELLED
    bench.silent = set()
    bench.tick(1_200)
    assert [bench.stored(key).state for key in "abcd"] == [TransactionState.COMMITTED] * 4


def test_no_flow_wakes_during_a_drain() -> None:
    bench = asleep()
    bench.core.drain_until_ms = bench.now_ms + 5_000
    assert bench.said(bench.signal()) == ACCEPTED
    bench.wait(4_000)
    assert bench.steps(PREPARE) == ["hold"]
    bench.wait(1_000)
    assert bench.stored().state is TransactionState.COMMITTED


def test_a_flow_that_fails_after_a_wake_is_parked_with_its_holds_until_fixed() -> None:
    bench = asleep(buggy)
    bench.signal(7)
    assert bench.marks() == [("", "E_FLOW_FAILED")]
    assert bench.steps(ROLLBACK) == ["add"]
    assert bench.inquire("hold") == "PREPARE"
    assert bench.inquire("add", bench.sent[-1].execution) == "ROLLBACK"
    bench.wait(20 * DAY_MS)
    bench.restart()
    assert bench.stored().decided is None
    assert bench.marks() == [("", "E_FLOW_FAILED")]
    bench.silent = {"ship"}
    bench.restart(reviewed)
    bench.silent = set()
    bench.restart()
    assert bench.steps(COMMIT) == ["hold", "ship"]
    assert bench.marks() == []


def test_a_parked_flow_can_be_retried_in_a_new_execution_or_cancelled() -> None:
    bench = asleep(buggy)
    bench.signal()
    bench.act(ActKind.RETRY)
    first, second = (c.execution for c in bench.sent if (c.step, c.kind) == ("add", PREPARE))
    assert first < second
    assert bench.marks() == [("", "E_FLOW_FAILED")]
    assert bench.said(bench.cancel()) == CANCELLED
    assert bench.steps(ROLLBACK)[-1] == "hold"
    assert bench.stored().state == TransactionState.ABORTED


def test_a_sleeper_whose_version_is_missing_parks_and_can_be_cancelled() -> None:
    bench = asleep(flow_of(reviewed, steps=[SORRY]))
    bench.restart(flow_of(reviewed, version=2))
    assert bench.said(bench.signal()) == ("REJECTED", "E_UNKNOWN_SAGA")
    bench.wait(3 * DAY_MS)
    bench.wait(3 * DAY_MS)
    assert bench.marks() == [("", "E_UNKNOWN_SAGA")]
    assert bench.said(bench.cancel()) == CANCELLED
    assert bench.steps(ROLLBACK) == ["hold"]
    assert bench.marks() == [("sorry", "E_UNKNOWN_SAGA")]
    bench.restart(flow_of(reviewed, steps=[SORRY]))
    assert bench.steps(PERFORM) == ["sorry"]
    assert bench.stored().state == TransactionState.ABORTED


def test_a_flow_that_falls_asleep_during_its_trial_is_no_longer_a_suspect() -> None:
    bench = FlowBench(reviewed, quarantine_after=1)
    bench.silent = {"hold"}
    bench.submit()
    bench.silent = set()
    bench.restart()
    marks = [record.code for record in bench.records if isinstance(record, Parked)]
    assert marks == ["E_SUSPECT", ""]
    assert bench.marks() == []
    assert bench.said(bench.lookup()) == WAITING


def test_a_quarantined_flow_that_has_slept_is_parked_until_an_operator_retries() -> None:
    bench = asleep(quarantine_after=1)
    bench.silent = {"ship"}
    bench.signal()
    bench.restart()
    bench.restart()
    assert bench.stored().decided is None
    assert bench.marks() == [("", "E_QUARANTINED")]
    bench.wait(5 * DAY_MS)
    bench.restart()
    bench.silent = set()
    bench.act(ActKind.RETRY)
    assert bench.stored().state is TransactionState.COMMITTED


def test_timers_are_removed_soon_after_their_flow_ends() -> None:
    bench = asleep()
    bench.tick(2_000)
    assert bench.core.next_due_ms is None
    bench.signal()
    bench.tick(2_000)
    assert bench.stored().state == TransactionState.COMMITTED
    assert bench.core.next_due_ms is None


def test_a_parked_flow_does_not_get_its_old_deadline_back_after_a_trial() -> None:
    bench = asleep(buggy, quarantine_after=1)
    bench.signal(7)
    bench.wait(5 * DAY_MS)
    bench.silent = {"ship"}
    bench.restart(reviewed)
    assert bench.marks() == [("", "E_SUSPECT")]
    bench.tick(3_000)
    bench.silent = set()
    bench.restart()
    assert bench.stored().decided.code == ""
    assert bench.marks() == []
