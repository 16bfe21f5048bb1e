"""An event satisfies one wait, and only a wait that had not timed out when it was sent."""

from __future__ import annotations

from contextlib import suppress
from datetime import timedelta

import pytest

from raytx import Event, WaitTimeout
from raytx.definitions.definition import decode_plain, encode_plain
from raytx.orchestrator.core.flows.signals import PENDING_MS_MAX
from raytx.wire.messages import Status
from unit.orchestrator.core.flows.flow_bench import (
    DAY_MS,
    FlowBench,
    Number,
    approval,
    flow_of,
    take,
)

ACCEPTED = ("ACCEPTED", "")
TOO_LATE = ("REJECTED", "E_TOO_LATE")
DAY = timedelta(days=1)


async def reminds(tx, order) -> int:
    """Waits again if the input is 1, sleeps if it is 2, and gives up otherwise."""
    with suppress(WaitTimeout):
        return (await tx.wait(approval, timeout=DAY)).n
    await take(tx, name="remind")
    if order.n == 1:
        return 100 + (await tx.wait(approval, timeout=timedelta(milliseconds=1))).n
    if order.n == 2:
        await tx.sleep_until(tx.now + DAY)
    return 0


def reminding(n: int) -> FlowBench:
    bench = FlowBench(reminds)
    bench.submit(n=n)
    bench.silent = {"remind"}
    return bench


def remind(bench: FlowBench) -> None:
    bench.silent = set()
    bench.reply(bench.sent[-1], Status.YES, result=bench.sent[-1].request)
    bench.tick(100)


def test_an_event_sent_in_time_counts_even_if_the_flow_wakes_late() -> None:
    bench = reminding(0)
    bench.now_ms += DAY_MS
    bench.core.drain_until_ms = bench.now_ms + DAY_MS
    assert bench.said(bench.signal(7)) == ACCEPTED
    bench.wait(DAY_MS)
    assert decode_plain(bench.answers[bench.lookup()].value) == 7


@pytest.mark.parametrize("has_woken", [False, True])
@pytest.mark.parametrize(("n", "answer"), [(0, TOO_LATE), (1, ACCEPTED), (2, TOO_LATE)])
def test_a_late_event_is_answered_when_the_flow_next_waits_or_is_decided(
    has_woken: bool, n: int, answer: tuple[str, str]
) -> None:
    bench = reminding(n)
    bench.now_ms += DAY_MS + 1
    if has_woken:
        bench.wait(0)
    number = bench.signal(7)
    assert bench.said(number) is None
    assert bench.stored().flow.events == []
    remind(bench)
    assert bench.said(number) == answer
    bench.wait(DAY_MS)
    assert decode_plain(bench.answers[bench.lookup()].value) == (107 if n == 1 else 0)


def test_the_sender_of_a_held_event_is_asked_to_send_it_again() -> None:
    bench = reminding(1)
    bench.wait(DAY_MS)
    first = bench.signal(7)
    bench.wait(PENDING_MS_MAX - 1)
    assert bench.said(first) is None
    bench.wait(1)
    second = bench.signal(7)
    assert bench.said(first) == ("RETRY", "E_NOT_READY")
    assert bench.said(second) is None
    bench.run(bench.core.drop_partitions(range(256), bench.now_ms))
    assert bench.said(second) == ("RETRY", "E_NOT_READY")


@pytest.mark.parametrize("second_item", ["", "second"])
def test_one_event_satisfies_one_wait(second_item: str) -> None:
    async def twice(tx, _) -> None:
        await tx.wait(approval)
        await tx.wait(approval, item=second_item)

    bench = FlowBench(twice)
    bench.submit()
    bench.signal()
    assert bench.stored().decided is None
    messages = [one.message for one in bench.stored().parked]
    assert [("item=" in one, "test_replay_inbox_late_events.py" in one) for one in messages] == (
        [] if second_item else [(True, True)]
    )


def test_a_repeated_event_is_accepted_after_the_model_has_gained_a_field() -> None:
    class Longer(Number):
        note: str = ""

    async def waits(tx, _) -> None:
        await tx.sleep_until(tx.now + DAY)

    bench = FlowBench(waits)
    bench.submit()
    bench.signal(7)
    bench.restart(flow_of(waits, events=[Event("approval", Longer)]))
    assert bench.said(bench.signal(7)) == ACCEPTED
    other = bench.signal(body=encode_plain({"n": 8}))
    assert bench.said(other) == ("REJECTED", "E_EVENT_CONFLICT")
