"""Compares the lock table with a naive one, and checks its cost with many waiters and holders."""

from __future__ import annotations

import random
from itertools import count, cycle, islice

import pytest

from raytx.actors.runtime import ledger, locks
from raytx.actors.runtime.locks import (
    EXCLUSIVE,
    INSERT,
    SHARED,
    Contest,
    LockRow,
    LockTable,
    Waiter,
)
from raytx.orchestrator.wire.messages import ALL_EXECUTIONS, Command, Kind


def ask(table: LockTable, transaction: str, modes, step: str = "s", execution: int = 1) -> bool:
    """Take locks or queue for them, as a step does; returns whether it holds them."""
    if found := table.blocker(transaction, modes):
        table.wait(Waiter((transaction, step), execution, modes, None, 0, found.key))
        return False
    row = ledger.prepared(Command(transaction, step, Kind.PREPARE, 1, 1, "run"), b"", 0)
    table.hold(LockRow(row, execution, table.next_position(transaction), modes, {}))
    return True


def wake(table: LockTable) -> list[str]:
    woken = []
    for waiter in table.unblocked():
        assert ask(table, waiter.key[0], waiter.modes, waiter.key[1], waiter.execution)
        woken.append(waiter.key[0])
    return woken


def in_the_way(table: LockTable, transaction: str, modes) -> tuple[set[str], set[str]]:
    """The conflicting holders and older claims, found by looking at all of them."""
    holders, waiters = set(), set()
    for key, mode in modes.items():
        held = [(one.row.transaction, one.modes[key]) for one in table.rows() if key in one.modes]
        holders |= {who for who, other in held if other != mode or mode == EXCLUSIVE}
        if transaction not in dict(held):
            waiters |= {
                one.key[0]
                for one in table.waiters()
                if one.key[0] < transaction
                and key in table._claims[one.key]
                and (one.modes[key] != mode or mode == EXCLUSIVE)
            }
    return holders - {transaction}, waiters


def contents(table: LockTable):
    return sorted(map(repr, table.rows())), sorted((w.key, w.execution) for w in table.waiters())


def check(table: LockTable, wounded: set[str]) -> None:
    for lock in table.rows():
        assert not in_the_way(table, lock.row.transaction, lock.modes)[0]
    expected: dict[str, bool] = {}
    for waiter in table.waiters():
        transaction = waiter.key[0]
        claims, blocked_on = table._claims[waiter.key], waiter.blocked_on
        assert claims in (waiter.modes, {blocked_on: waiter.modes[blocked_on]})
        holders, older = in_the_way(table, transaction, claims)
        # A step may wait slightly longer if its transaction has another step at this service.
        assert (
            holders or older or len(table.waiters_of(transaction)) > 1 or table.rows_of(transaction)
        )
        for holder in holders:
            expected[holder] = expected.get(holder, False) or transaction < holder
    found = table.in_the_way()
    assert expected.keys() <= found.keys()
    younger = {holder for holder, wound in expected.items() if wound}
    assert younger == {holder for holder, contest in found.items() if contest.wounds}
    assert younger <= wounded


@pytest.mark.parametrize("first_seed", range(0, 200, 50))
def test_the_lock_table_agrees_with_a_naive_one_and_always_makes_progress(
    first_seed, monkeypatch
) -> None:
    monkeypatch.setattr(locks, "SETBACKS_MIN", 1)
    for seed in range(first_seed, first_seed + 50):
        rng, table, wounded = random.Random(seed), LockTable(), set()
        settled = contents(table)
        for number in range(60):
            transaction, what = rng.choice("abcdef"), rng.random()
            if what < 0.65:
                keys = rng.sample(["x", "y", "z", None], rng.randint(1, 2))
                modes = {key: rng.choice([SHARED, SHARED, INSERT, EXCLUSIVE]) for key in keys}
                is_free = in_the_way(table, transaction, modes) == (set(), set())
                assert ask(table, transaction, modes, f"s{number}", rng.randint(1, 2)) == is_free
            elif what < 0.9:
                table.release(transaction, rng.randint(1, 2))
            elif what < 0.95:
                table.settle()
                settled = contents(table)
            else:
                table = table.undone()
                assert contents(table) == settled
            wake(table)
            wounded.update(table.take_wounds())
            check(table, wounded)
        # A waiter that has no blocker would be stuck forever.
        while table.waiting:
            assert table.rows(), seed
            holder = table.rows()[0].row.transaction
            table.release(holder, ALL_EXECUTIONS)
            wake(table)


def test_a_waiter_delays_only_steps_that_need_the_key_it_waits_for() -> None:
    table = LockTable()
    assert ask(table, "1", {"lamp": EXCLUSIVE})
    assert not ask(table, "2", {"lamp": EXCLUSIVE, "desk": EXCLUSIVE})
    assert ask(table, "3", {"desk": EXCLUSIVE})
    assert not ask(table, "4", {"lamp": EXCLUSIVE})
    assert table.take_wounds() == {}
    table.release("1", ALL_EXECUTIONS)
    assert (wake(table), table.take_wounds()) == (["4"], {"3": Contest("desk", wounds=True)})


def test_the_oldest_waiter_goes_first_regardless_of_which_key_was_freed_first() -> None:
    for freed in ("ab", "ba"):
        table = LockTable()
        for key in "ab":
            ask(table, f"0{key}", {key: EXCLUSIVE})
        ask(table, "2", {"a": EXCLUSIVE, "c": EXCLUSIVE})
        ask(table, "1", {"b": EXCLUSIVE, "c": EXCLUSIVE})
        for key in freed:
            table.release(f"0{key}", ALL_EXECUTIONS)
        assert wake(table) == ["1"]


@pytest.mark.parametrize("mode", [SHARED, INSERT, EXCLUSIVE])
@pytest.mark.parametrize(("keys", "rounds_max"), [("a", 2), ("ab", 30), ("abc", 45)])
def test_a_steady_stream_of_younger_steps_does_not_starve_a_writer(mode, keys, rounds_max) -> None:
    """Each key is taken again before it is released, so that the keys are never free together."""
    table, names = LockTable(), (f"young {number:04}" for number in count())
    # An older waiter that is blocked on another key makes no difference.
    ask(table, "0 parked", {"other": EXCLUSIVE})
    ask(table, "1 stuck", {"other": EXCLUSIVE})
    for key in keys:
        ask(table, next(names), {key: mode})
    assert not ask(table, "2 writer", dict.fromkeys(keys, EXCLUSIVE))
    for key in islice(cycle(keys), rounds_max):
        holders = [one.row.transaction for one in table.rows() if key in one.modes]
        if table.waiting < 6:
            ask(table, next(names), {key: mode})
        for holder in holders:
            table.release(holder, ALL_EXECUTIONS)
        if "2 writer" in wake(table):
            return
    pytest.fail("the writer still waits")


def test_the_cost_of_a_step_does_not_grow_with_the_waiters_or_holders(monkeypatch) -> None:
    comparisons, real = [], locks.conflict
    monkeypatch.setattr(locks, "conflict", lambda *modes: comparisons.append(0) or real(*modes))

    def cost(steps: int) -> float:
        comparisons.clear()
        table, names = LockTable(), [f"{number:05}" for number in range(steps)]
        for name in names:
            ask(table, f"other {name}", {"settings": SHARED, None: INSERT})
            ask(table, name, {"settings": SHARED, None: INSERT, "hot": EXCLUSIVE})
        for number, name in enumerate(names):
            table.release(f"other {name}", ALL_EXECUTIONS)
            table.release(name, ALL_EXECUTIONS)
            assert wake(table) == names[number + 1 : number + 2]
        assert (table.holding, table.waiting, table.locked_keys) == (0, 0, 0)
        return len(comparisons) / steps

    assert cost(1_000) <= 1.2 * cost(20)
