"""Flows with a thousand steps or waits: they finish, and a wake does not replay them."""

from __future__ import annotations

from unittest.mock import create_autospec

import pytest
from msgspec.structs import replace

from raytx.definitions.definition import decode_plain
from raytx.orchestrator.core.effects import ReplyTo
from raytx.orchestrator.core.flows import resident_flows
from raytx.orchestrator.core.load.deferrals import STEPS_PER_REPLY, Deferrals
from raytx.wire.messages import Kind, Status
from raytx.wire.records import FlowRecords, Woken
from unit.orchestrator.core.flows.flow_bench import FlowBench, Number, approval, stock, take

STARTS: list[str] = []


async def collects(tx, order) -> list[int]:
    STARTS.append(tx.transaction)
    found = []
    for number in range(order.n):
        found.append((await tx.wait(approval, item=str(number))).n)
        if number % 10 == 0:
            await take(tx)
    return found


def test_a_loop_of_1024_steps_commits() -> None:
    async def loops(tx, _) -> None:
        for _ in range(1_024):
            await take(tx)

    bench = FlowBench(loops)
    bench.is_checked = False
    assert bench.said(bench.submit()) == ("COMMITTED", "")
    assert len(bench.steps(Kind.COMMIT)) == 1_024


@pytest.mark.parametrize("order", [range(60), range(59, -1, -1), [*range(30, 60), *range(30)]])
def test_a_long_flow_is_replayed_only_after_a_restart(order) -> None:
    bench = FlowBench(collects)
    bench.submit(n=60)
    for count, number in enumerate(order):
        bench.signal(number, item=str(number))
        if count == 40:
            bench.restart()
    bench.tick(5_000)
    assert decode_plain(bench.answers[bench.lookup()].value) == list(range(60))
    assert STARTS.count(bench.id()) <= resident_flows.STAGES_MIN + 2
    assert sum(one.known_events is None for one in bench.records if isinstance(one, Woken)) <= 9
    assert {one.known_events for one in bench.stored().flow.wakes} == {None}
    STARTS.clear()


def test_flows_evicted_from_the_cache_are_replayed_and_can_be_cancelled(monkeypatch) -> None:
    monkeypatch.setattr(resident_flows, "FLOWS_MAX", 1)
    bench = FlowBench(collects)
    for key in "ab":
        bench.submit(key, n=20)
    for number in range(19):
        for key in "ab":
            bench.signal(number, key, item=str(number))
    assert STARTS.count(bench.id("a")) == 20
    assert bench.said(bench.cancel("b")) == ("ABORTED", "E_CANCELLED")
    bench.signal(19, "a", item="19")
    assert decode_plain(bench.answers[bench.lookup("a")].value) == list(range(20))
    assert len(bench.steps(Kind.ROLLBACK)) == len(bench.steps(Kind.COMMIT)) == 2
    STARTS.clear()


def full_lookups(bench, monkeypatch) -> list:
    found = []
    loaded = bench.core.loaded

    def note(lookup, *others):
        found.extend([] if lookup.is_brief else [lookup])
        return loaded(lookup, *others)

    monkeypatch.setattr(bench.core, "loaded", note)
    return found


def test_asking_after_each_event_loads_no_long_flow_and_answers_as_the_log_does(monkeypatch):
    bench = FlowBench(collects)
    bench.submit(n=40)
    loads = full_lookups(bench, monkeypatch)
    for number in range(30):
        bench.signal(number, item=str(number))
        answer = bench.answers[bench.lookup()]
        assert answer.wait.item == str(number + 1)
    assert len(loads) <= resident_flows.STAGES_MIN
    bench.restart()
    from_log = bench.answers[bench.lookup()]
    assert (answer.wait, answer.results) == (from_log.wait, from_log.results)
    assert len(answer.results) == 3
    STARTS.clear()


def test_a_lookup_that_a_wake_has_overtaken_reports_the_new_wait():
    bench = FlowBench(collects)
    bench.submit(n=40)
    for number in range(20):
        bench.signal(number, item=str(number))
    delayed = bench.core.lookup(ReplyTo("client", 999), "k", "", bench.now_ms)
    stale = replace(bench.stored(), flow=FlowRecords(wake_ms=bench.stored().flow.wake_ms))
    bench.signal(20, item="20")
    bench.run(bench.core.loaded(delayed.lookups[0], stale, bench.now_ms))
    assert bench.answers[999].wait.item == "21"
    STARTS.clear()


def test_the_replies_to_many_after_commit_steps_cause_few_reviews(monkeypatch):
    async def mails(tx, _) -> None:
        for number in range(320):
            tx.after_commit(stock.perform_mail, Number(n=number), name=f"mail{number}")

    bench = FlowBench(mails)
    bench.is_checked = False
    bench.silent = {f"mail{number}" for number in range(320)}
    bench.submit()
    review = create_autospec(Deferrals.review, side_effect=Deferrals.review)
    monkeypatch.setattr(Deferrals, "review", review)
    for status in (Status.ERROR, Status.ACK):
        for command in bench.sent[:320]:
            bench.reply(command, status)
    assert bench.stored().ended_ms
    assert 0 < review.call_count <= 2 * STEPS_PER_REPLY + 1
