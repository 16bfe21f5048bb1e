"""Which holders a serializable service asks about, and how it reports its waiters."""

from __future__ import annotations

import asyncio
from types import SimpleNamespace

import pytest
from msgspec.structs import replace

from raytx.actors.runtime.inquiries.wounds import WoundSender
from raytx.actors.runtime.rounds.round_runner import run_round
from raytx.actors.runtime.steps.work import Work
from raytx.wire.messages import Inquiry
from raytx.wire.statuses import OwnLockWait
from unit.actors.runtime.locking.locking_rig import chained, rig_with
from unit.actors.scripted_services import NOW_MS, commit, prepare, rollback, txn


def about(number: int, key: str, *, wound: bool) -> Inquiry:
    return Inquiry(txn(number), "s", epoch=1, execution=1, wound=wound, key=key, is_contested=True)


@pytest.mark.parametrize(
    ("first", "second", "key"),
    [
        (["put x 1", "put a 1"], ["get y", "get a"], "a"),
        (["get b", "get a"], ["put y 1", "get b", "put a 1"], "a"),
        (["get b", "put c/1 1"], ["get b", "put y 1", "first c/"], "c/1"),
        (["get b", "scan c/"], ["get b", "put c/1 1"], ""),
    ],
)
def test_the_first_of_a_chain_is_asked_about_with_the_contested_key(first, second, key) -> None:
    rig = rig_with("put a 0")
    rig.send(chained(1, *first), chained(2, *second), chained(3, "put y 2"), chained(4, "get z"))
    assert rig.runner.contests.repeated({3: 1}) == [
        replace(about(1, key, wound=False), is_carried=True)
    ]


@pytest.mark.parametrize(("line", "wounded"), [("put a 1", [3, 4]), ("get a", [])])
def test_a_waiter_wounds_each_younger_holder_that_conflicts_with_it_once(line, wounded) -> None:
    rig = rig_with("put a 0")
    rig.send(*(prepare(number, "get a") for number in (1, 3, 4)))
    rig.send(prepare(2, line))
    contests = rig.runner.contests
    wounds = [about(n, "a", wound=True) for n in wounded]
    assert contests.new_wounds({3: 1}) == wounds
    assert contests.new_wounds({3: 1}) == []
    oldest = [about(1, "a", wound=False)] if wounded else []
    assert contests.repeated({3: 1}) == [*oldest, *wounds]


def test_waits_and_reruns_are_measured() -> None:
    rig = rig_with("put a 0")
    rig.send(*(chained(number, "add a 1") for number in (1, 2, 3)), prepare(4, "add a 1"))
    locks = rig.runner.locks
    runner = rig.runner
    assert locks.holding == 3
    assert locks.waiting == 1
    assert locks.locked_keys == 1
    assert runner.reruns == 0
    rig.send(rollback(1))
    works = [Work(commit(number), "shard") for number in (2, 3)]
    run_round(runner, rig.store, works, rig.retention, NOW_MS + 30)
    assert runner.reruns == 2
    assert sum(runner.wait_ms.counts) == 1
    assert runner.wait_ms.sum == 30


async def test_new_wounds_are_sent_one_call_at_a_time_and_repeated() -> None:
    rig = rig_with("put a 0")
    calls = []
    obeyed = []
    jobs = []

    async def ask_holders(inquiries):
        calls.append([inquiry.transaction for inquiry in inquiries])
        return len(calls)

    parts = SimpleNamespace(
        owner=SimpleNamespace(ask_holders=ask_holders),
        writer=SimpleNamespace(result=lambda job: asyncio.sleep(0, job())),
        meter=SimpleNamespace(wounds=0),
        spawn=jobs.append,
        obey=obeyed.append,
    )
    sender = WoundSender(parts, rig.runner)
    for holder, waiter, key in ((7, 1, "a"), (8, 2, "b"), (9, 3, "c")):
        rig.send(prepare(holder, f"put {key} 1"))
        sender.send_new()
        rig.send(prepare(waiter, f"put {key} 1"))
        sender.send_new()
        assert len(jobs) == 1
        if holder > 7:
            await jobs.pop()
    assert calls == [[txn(7), txn(8)], [txn(9)]]
    assert obeyed == [1, 2]
    assert parts.meter.wounds == 3
    waits = sender.oldest_waits(is_round_running=False)
    first = OwnLockWait(transaction=txn(1), step="s", since_ms=NOW_MS, key="a", holder=txn(7))
    assert waits[0] == first
    assert len(waits) == 3
    assert sender.oldest_waits(is_round_running=True) == []
    for _ in range(2):
        sender.repeat()
        sender.repeat()
        await asyncio.gather(jobs.pop(), jobs.pop())
    assert calls[2:] == [[txn(7), txn(8), txn(9)]] * 2
    assert sender.oldest_waits(is_round_running=True) == waits
