"""`tx.receive`, `tx.sleep`, `tx.log` and `tx.gather(limit=)` on a coordinator and a real log."""

from contextlib import suppress
from datetime import timedelta

import pytest
from loguru import logger

from raytx import StepFailed, WaitTimeout
from raytx.app_code.flow_log import flows_muted
from raytx.wire.messages import Kind, Status
from raytx.wire.records import Staged, Woken
from unit.orchestrator.core.flows.flow_bench import DAY_MS, FlowBench, add, approval, flow_of, take
from unit.orchestrator.core.flows.inbox_receive_fixtures import (
    HOUR,
    ZERO,
    collect,
    started,
    value_of,
    veto,
)


@pytest.mark.parametrize("restarts", [False, True])
def test_events_are_taken_once_in_order_of_arrival_without_a_wake_for_each(restarts) -> None:
    bench = started(collect)
    for n, event, item in (1, "veto", "z"), (2, "approval", "a"), (1, "veto", "z"), (3, "veto", ""):
        assert bench.said(bench.signal(n, event=event, item=item)) == ("ACCEPTED", "")
    bench.wait(3_600_000)
    assert sum(isinstance(one, Woken) for one in bench.records) == 1
    if restarts:
        bench.restart()
    bench.signal(4, item="b")
    bench.wait(DAY_MS)
    bench.wait(DAY_MS)
    assert value_of(bench) == ["veto z 1", "approval a 2", "veto  3", "approval b 4"]


def test_an_event_after_the_timeout_is_kept_for_the_next_call() -> None:
    async def run(tx, _):
        timeouts = 0
        while True:
            try:
                return [timeouts, (await tx.receive(approval, timeout=HOUR)).body.n]
            except WaitTimeout:
                timeouts += 1

    bench = started(run)
    bench.wait(3_600_000)
    # The second wait has timed out, but the flow has not woken yet.
    bench.now_ms += 3_600_001
    assert bench.said(bench.signal(7)) == ("ACCEPTED", "")
    bench.wait(100)
    assert value_of(bench) == [2, 7]


def test_a_timeout_of_zero_takes_an_event_that_arrived_while_the_flow_was_awake() -> None:
    async def run(tx, _):
        await take(tx)
        first = await tx.receive(approval, timeout=ZERO)
        with pytest.raises(WaitTimeout, match="'approval' or 'veto' did not arrive"):
            await tx.receive(approval, veto, timeout=-HOUR)
        return first.body.n

    bench = FlowBench(flow_of(run, events=[approval, veto]))
    bench.silent = {"take"}
    bench.submit()
    bench.signal(5)
    bench.silent = set()
    bench.tick(5_000)
    assert value_of(bench) == 5


def test_wait_and_receive_never_take_the_same_event() -> None:
    async def run(tx, _):
        first = await tx.wait(approval, item="b")
        others = [await tx.receive(approval, veto), await tx.receive(approval, veto)]
        await tx.sleep(HOUR)
        return [first.n, *(one.item for one in others)]

    bench = started(run)
    for n, item in enumerate("abc"):
        bench.signal(n, item=item)
        bench.wait(100)
    bench.wait(DAY_MS)
    assert value_of(bench) == [1, "a", "c"]


def test_a_wait_for_an_event_that_was_received_is_a_fault() -> None:
    async def run(tx, _):
        await tx.receive(approval)
        await tx.wait(approval)

    bench = started(run)
    bench.signal()
    assert "has already satisfied an earlier wait" in bench.stored().parked[0].message


def test_receive_accepts_an_event_whose_wait_has_timed_out() -> None:
    async def run(tx, _):
        with pytest.raises(WaitTimeout):
            await tx.wait(approval, timeout=HOUR)
        return (await tx.receive(approval)).body.n

    bench = started(run)
    bench.wait(DAY_MS)
    bench.signal(9)
    assert value_of(bench) == 9


def test_the_log_shows_which_events_were_never_taken() -> None:
    async def run(tx, _):
        await tx.receive(veto)
        await tx.receive(approval)

    bench = started(run)
    for event, item in ("approval", "a"), ("approval", "b"), ("veto", "c"):
        bench.signal(event=event, item=item)
    stored = bench.stored()
    assert stored.flow.taken(stored.decided.flow) == {("veto", "c"), ("approval", "a")}


@pytest.mark.parametrize("rest", ["returns", "steps", "receives another event"])
def test_new_code_that_skips_a_received_event_is_parked(rest: str) -> None:
    async def old(tx, _):
        await tx.sleep(HOUR)
        await tx.receive(approval)
        await take(tx)
        await tx.sleep(HOUR)

    async def new(tx, _):
        await tx.sleep(HOUR)
        if rest != "returns":
            await (take(tx) if rest == "steps" else tx.receive(veto))

    bench = started(old)
    bench.signal()
    bench.wait(DAY_MS)
    bench.restart(flow_of(new, events=[approval, veto]))
    bench.wait(DAY_MS)
    assert bench.marks() == [("", "E_REPLAY")]
    assert "has first received approval" in bench.stored().parked[0].message


def test_sleep_counts_from_its_call() -> None:
    async def run(tx, _):
        await take(tx)
        await tx.sleep(timedelta(days=400))

    bench = FlowBench(run)
    bench.silent = {"take"}
    bench.submit()
    began_ms = bench.now_ms
    bench.silent = set()
    bench.tick(5_000)
    (stage,) = (one for one in bench.records if isinstance(one, Staged) and one.wait)
    assert stage.wait.until_ms == stage.at_ms + 400 * DAY_MS > began_ms + 400 * DAY_MS


def test_the_log_of_a_flow_has_each_line_once() -> None:
    async def run(tx, _):
        log = tx.log.bind(kept=True)
        try:
            for number in range(3):
                log.info("round {number}", number=number)
                await tx.sleep(HOUR)
        finally:
            tx.log.warning("over")

    lines = []
    sink = logger.add(lambda line: lines.append(line.record), level=0)
    try:
        bench = started(run)
        for _ in range(3):
            bench.wait(DAY_MS)
        with flows_muted():
            started(run)
    finally:
        logger.remove(sink)
    assert [one["message"] for one in lines] == ["round 0", "round 1", "round 2", "over"]
    assert {one["extra"]["transaction"] for one in lines} == {bench.id()}


def test_a_gather_with_a_limit_begins_a_branch_when_another_one_ends() -> None:
    async def twice(tx):
        return (await take(tx, 1, name="a")).n + (await take(tx, 2, name="a")).n

    async def run(tx, _):
        found = await tx.gather(twice(tx), *(take(tx, n) for n in range(4)), limit=2)
        await tx.sleep(HOUR)
        return [found[0], *(one.n for one in found[1:])]

    bench = started(run)
    bench.wait(DAY_MS)
    stages = [[step.name for step in one.steps] for one in bench.stored().flow.stages]
    assert stages == [["a", "take"], ["a.2", "take.2"], ["take.3", "take.4"], []]
    assert value_of(bench) == [3, 0, 1, 2, 3]


def test_a_gather_with_a_limit_begins_no_branch_after_a_failure() -> None:
    async def run(tx, _):
        with pytest.raises(StepFailed):
            await tx.gather(*(take(tx, n) for n in (-1, 1, 2, 3)), limit=2)
        await add(tx)

    bench = started(run)
    assert bench.steps(Kind.PREPARE) == ["take", "take.2", "add"]
    assert bench.stored().decided.commits == ["add"]


@pytest.mark.parametrize(
    ("call", "problem"),
    [
        (lambda tx: tx.receive(), "needs at least one event"),
        (lambda tx: tx.receive([approval]), "pass each event as a separate argument"),
        (lambda tx: tx.receive(approval.name), "pass the Event object instead of its name"),
        (lambda tx: tx.wait(approval.name), "pass the Event object instead of its name"),
        (lambda tx: tx.receive(approval, timeout=5), "`timeout` must be a timedelta"),
        (lambda tx: tx.gather(tx.receive(approval)), "cannot wait inside tx.gather"),
        (lambda tx: tx.sleep(5), "`duration` must be a timedelta"),
        (lambda tx: tx.sleep(timedelta(days=401)), "at most 400 days"),
        (lambda tx: tx.gather(take(tx), limit=0), "`limit` must be a whole number"),
    ],
)
def test_a_wrong_argument_is_reported_with_its_line(call, problem: str) -> None:
    async def run(tx, _):
        await call(tx)

    decided = started(run).stored().decided
    assert decided.code == "E_FLOW_FAILED"
    # The message ends with the line of the call, which contains the expected text too.
    explanation, location, _ = decided.message.partition("test_replay_inbox_receive.py, line")
    assert problem in explanation
    assert location


def drainer(*inboxes, then=None):
    async def function(tx, _) -> list[str]:
        found = []
        for event in inboxes:
            with suppress(WaitTimeout):
                while True:
                    found.append((await tx.receive(event, timeout=ZERO)).item)
        await take(tx, name="last")
        if then is not None:
            found.append((await tx.receive(then, timeout=ZERO)).item)
        return found

    bench = FlowBench(flow_of(function, events=[approval, veto]))
    bench.silent = {"last"}
    bench.submit()
    return bench


def finish(bench: FlowBench) -> None:
    bench.silent = set()
    bench.tick(5_000)


@pytest.mark.parametrize("inboxes", [(approval,), (approval, veto), (veto, approval)])
@pytest.mark.parametrize("after_ms", [0, 2, 25, 45, 100])
def test_a_flow_that_ends_on_an_empty_inbox_takes_or_refuses_every_event(inboxes, after_ms) -> None:
    bench = drainer(*inboxes)
    bench.tick(after_ms)
    sent = bench.signal(item="late")
    finish(bench)
    assert bench.said(sent) == (("ACCEPTED", "") if value_of(bench) else ("REJECTED", "E_TOO_LATE"))


def test_an_event_after_an_empty_inbox_is_taken_by_the_next_receive() -> None:
    bench = drainer(approval, then=approval)
    bench.tick(100)
    sent = bench.signal(item="late")
    assert bench.said(sent) is None
    finish(bench)
    assert bench.said(sent) == ("ACCEPTED", "")
    assert value_of(bench) == ["late"]


@pytest.mark.parametrize(("code", "wakes"), [("E_NOT_READY", 2), ("E_OVERLOADED", 1)])
def test_a_sender_whose_signal_is_held_leaves_room_for_its_target_to_wake(code, wakes) -> None:
    async def function(tx, number) -> None:
        await tx.sleep(number.n * HOUR)
        tx.signal(approval, number, key="other")

    bench = FlowBench(function, open_max=4)
    bench.silent = {"signal"}
    bench.submit("sender", 1)
    bench.submit("target", 2)
    bench.wait(3_600_000)
    bench.reply(bench.sent[-1], Status.NOT_YET, code=code, retry_after_ms=DAY_MS)
    bench.wait(3_600_000)
    assert bench.core.wakes == wakes
