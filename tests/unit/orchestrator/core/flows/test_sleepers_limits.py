"""The cache of sleeping functions, the quota of wakes, and the timers of short waits."""

from __future__ import annotations

from datetime import timedelta
from types import SimpleNamespace
from unittest.mock import Mock

import pytest

from raytx.orchestrator.core.effects import ReplyTo
from raytx.orchestrator.core.flows import resident_flows
from raytx.orchestrator.core.flows.resident_flows import ResidentFlows
from raytx.orchestrator.core.flows.sleepers import FULL_REPORT_MS, TIMER_MS_MAX
from raytx.orchestrator.core.flows.wake_quota import WakeQuota
from raytx.orchestrator.core.recovery.recovery import CHUNK_MAX, INTERVAL_MS
from raytx.orchestrator.core.state.open_transactions import OpenTransactions
from raytx.wire.ids import make_id
from raytx.wire.log_messages import DueSleeper
from raytx.wire.messages import ActKind, Status
from raytx.wire.records import FlowRecords, Signalled
from unit.orchestrator.core.flows.flow_bench import FlowBench, approval, take


async def waits(tx, _) -> None:
    await take(tx)
    await tx.wait(approval)


def test_the_cache_closes_the_oldest_functions_beyond_its_limits(monkeypatch) -> None:
    monkeypatch.setattr(resident_flows, "FLOWS_MAX", 3)
    monkeypatch.setattr(resident_flows, "BYTES_MAX", 10)
    cache = ResidentFlows()
    runs = []

    def closed_by_keeping(partition: int, size: int, body: bytes = b"") -> list[int]:
        begun = SimpleNamespace(
            transaction=make_id(1, partition, 1, 1), key=make_id(1, partition, 1, 1), traceparent=""
        )
        runs.append(Mock(size=size))
        cache.keep(
            begun,
            runs[-1],
            FlowRecords(
                events=[Signalled(transaction="", event="", item="", body=body, sender="", at_ms=0)]
            ),
        )
        return [number for number, run in enumerate(runs) if run.close.called]

    assert closed_by_keeping(0, 4) == closed_by_keeping(1, 4, b"ab") == []
    assert closed_by_keeping(2, 1) == closed_by_keeping(3, 3) == [0]
    assert closed_by_keeping(4, 0) == [0, 1]
    assert closed_by_keeping(4, 6) == [0, 1, 4]
    taken = cache.take(make_id(1, 4, 1, 1))
    assert taken.run == runs[5]
    assert taken.is_traced is False
    assert cache.take(make_id(1, 4, 1, 1)) is None
    cache.drop_partitions({3})
    assert closed_by_keeping(5, 9) == [0, 1, 3, 4]


@pytest.mark.parametrize(
    ("open_max", "shares"), [(1, [1, 1, 1]), (40, [10, 5, 2]), (42, [10, 5, 3])]
)
def test_each_saga_may_wake_as_many_flows_as_it_leaves_room_for(open_max, shares) -> None:
    quota = WakeQuota(OpenTransactions(), open_max)
    assert [sum(quota.take(saga) for _ in range(20)) for saga in "abc"] == shares
    assert quota.measure() == {}
    assert quota.room("a") == shares[0]
    assert WakeQuota(OpenTransactions(), 10**6).room() == CHUNK_MAX


def test_each_short_wait_ends_on_time_without_a_poll() -> None:
    async def naps(tx, order) -> None:
        await tx.sleep_until(tx.now + timedelta(milliseconds=order.n))

    bench = FlowBench(naps)
    lengths = (100, 500, TIMER_MS_MAX)
    began_ms = bench.now_ms
    for ms in lengths:
        bench.submit(str(ms), n=ms)
    bench.tick(2 * TIMER_MS_MAX)
    late = [bench.stored(str(ms)).flow.wakes[0].at_ms - began_ms - ms for ms in lengths]
    assert late == [INTERVAL_MS] * 3
    assert bench.core.wakes == 3
    assert bench.core.next_due_ms is None


@pytest.mark.parametrize("is_asleep", [False, True])
def test_a_cancelled_sleeper_is_counted_once_and_answers_all_callers(is_asleep: bool) -> None:
    bench = FlowBench(waits)
    bench.silent = {"take"}
    bench.submit()
    bench.silent = set()
    bench.is_log_stopped = not is_asleep
    bench.reply(bench.sent[0], Status.YES, result=bench.sent[0].request)
    bench.is_log_stopped = True
    bench.run(bench.core.cancel(ReplyTo("client", 0), "", bench.id(), bench.now_ms))
    callers = [0, bench.lookup(), bench.lookup()]
    bench.now_ms += 7
    bench.start_log()
    assert [bench.said(one) for one in callers] == [("ABORTED", "E_CANCELLED")] * 3
    counted = {key: (sum(one.counts), one.sum) for key, one in bench.core.counts.decided.items()}
    assert counted == {("order", "E_CANCELLED"): (1, 7)}


def test_the_retry_of_a_sleeper_sends_nothing() -> None:
    bench = FlowBench(waits)
    bench.submit()
    answer = bench.answers[bench.act(ActKind.RETRY)]
    assert answer.status.name == "ACTED"
    assert answer.transaction == bench.id()
    assert answer.attempts == 0


def test_a_due_sleeper_wakes_although_an_earlier_one_is_waking_already() -> None:
    bench = FlowBench(waits)
    for key in "ab":
        bench.submit(key)
    due = [DueSleeper(transaction=bench.id(key), stage=1, flow="order") for key in "ab"]
    woken = [bench.core.wake(some, bench.now_ms).records for some in (due[:1], due)]
    assert [[one.transaction for one in some] for some in woken] == [[bench.id(k)] for k in "ab"]


def test_a_saga_is_reported_once_its_quota_has_been_full_for_a_while() -> None:
    async def naps(tx, _) -> None:
        await tx.sleep_until(tx.now + timedelta(seconds=1))
        await take(tx)

    bench = FlowBench(naps, open_max=4)
    bench.silent = {"take"}
    for key in "abc":
        bench.submit(key)
    bench.tick(1_000 + FULL_REPORT_MS)
    assert bench.core.wakes == 1
    assert bench.core.crowded == []
    bench.wait(200)
    assert bench.core.crowded == ["order"]
    bench.silent = set()
    bench.tick(10_000)
    assert bench.core.wakes == 3
    assert bench.core.crowded == []


def test_a_committed_flow_uses_its_quota_only_while_it_waits_to_start_others() -> None:
    transactions = OpenTransactions()
    transactions.by_id["t"] = SimpleNamespace(
        decided=True, steps={}, begun=SimpleNamespace(flow="a")
    )
    quota = WakeQuota(transactions, 40)
    quota.add("t")
    assert quota.measure() == {}
    transactions.parents["a"] = {"t"}
    assert quota.measure() == {"a": 9}


@pytest.mark.parametrize(("idle", "room"), [(6_000, 128), (6_900, 33), (7_000, 0)])
def test_starts_behind_many_idle_flows_wake_in_chunks(idle, room, monkeypatch) -> None:
    transactions = OpenTransactions()
    monkeypatch.setattr(transactions, "is_idle", lambda _: True)
    quota = WakeQuota(transactions, 4_096)
    for txn in map(str, range(idle)):
        transactions.by_id[txn] = SimpleNamespace(
            decided=None, waits={}, begun=SimpleNamespace(flow="a")
        )
        quota.add(txn)
    assert quota.measure()["a"] > 0
    assert quota.room_for_starts("a") == room


@pytest.mark.parametrize(
    ("queued", "is_set_aside", "room"), [(2_047, False, 128), (2_048, False, 0), (2_048, True, 128)]
)
def test_starts_stay_on_disk_behind_a_long_queue_at_a_rate_limit(
    queued, is_set_aside, room, monkeypatch
) -> None:
    transactions = OpenTransactions()
    monkeypatch.setattr(transactions, "is_idle", lambda _: True)
    quota = WakeQuota(transactions, 4_096)
    flow = SimpleNamespace(
        decided=None,
        begun=SimpleNamespace(flow="a"),
        waits={"charge": SimpleNamespace(awaits_permit=True)},
        steps={"charge": SimpleNamespace(awaits_outside=not is_set_aside)},
    )
    for txn in map(str, range(queued)):
        transactions.by_id[txn] = flow
        quota.add(txn)
    assert quota.measure() == {"a": 128}
    assert quota.room_for_starts("a") == room
    assert quota.room_for_starts("b") == 128
    del transactions.by_id["0"]
    transactions.on_slot_update("0")
    quota.measure()
    assert quota.room_for_starts("a") == 128
