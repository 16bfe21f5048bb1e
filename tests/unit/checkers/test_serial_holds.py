"""Serial replay rejects histories that break a hold or overdraw a quantity."""

from contextlib import suppress
from datetime import timedelta

import pytest
from msgspec.structs import replace
from pydantic import BaseModel

from raytx import App, Flow, SerializableService, State, StepError, Tx
from raytx.checkers.serial_replay import replay_serially
from raytx.testing import given
from raytx.testing.simulation.checks import isolation


class Count(BaseModel):
    n: int


class Stock(SerializableService):
    name = "stock"

    def transact_put(self, state: State, request: Count) -> Count:
        state["tea"] = request.n
        return request

    def transact_take(self, state: State, request: Count) -> Count:
        state.take("tea", request.n)
        return request

    def transact_add(self, state: State, request: Count) -> Count:
        state.add("tea", request.n)
        return request

    def transact_empty_and_take(self, state: State, request: Count) -> Count:
        state["tea"] = 0
        return self.transact_take(state, request)


async def catches_the_refusal(tx: Tx, count: Count) -> None:
    with suppress(StepError):
        await tx.step("stock.empty_and_take", count)


async def holds_two(tx: Tx, count: Count) -> None:
    await tx.gather(tx.step("stock.take", count), tx.step("stock.add", count))
    await tx.sleep(timedelta(minutes=1))


def flow(operation, *, sleeps):
    async def run(tx: Tx, count: Count) -> None:
        await tx.step(f"stock.{operation}", count)
        if sleeps:
            await tx.sleep(timedelta(minutes=1))

    return Flow(
        name=f"hold_{operation}" if sleeps else operation, input=Count, run=run, services=[STOCK]
    )


STOCK = Stock()
FLOWS = [flow(one, sleeps=sleeps) for one in ("put", "take", "add") for sleeps in (False, True)]
FLOWS.append(Flow(name="catch", input=Count, run=catches_the_refusal, services=[STOCK]))
FLOWS.append(Flow(name="two", input=Count, run=holds_two, services=[STOCK]))
APP = App(services=[STOCK], flows=FLOWS, opening=[("put", {"n": 5})])


@pytest.fixture
def history(monkeypatch):
    """Run transactions an hour apart, and return their log and a reader of their ledger rows."""
    seen = []

    def spy(app, records, rows_of, **options):
        stored = list(records())
        seen.append((stored, list(rows_of(sorted({one.record.transaction for one in stored})))))
        return replay_serially(app, records, rows_of, **options)

    def run(*transactions):
        scenario = given(APP)
        for hours, (saga, n) in enumerate(transactions):
            scenario = scenario.submitted(saga, {"n": n}, after=timedelta(hours=hours))
        scenario.expect("COMMITTED")
        return seen[-1]

    monkeypatch.setattr(isolation, "replay_serially", spy)
    return run


def problems(records, rows):
    numbered = [replace(one, sequence=number) for number, one in enumerate(records, 1)]
    found = replay_serially(
        APP, lambda: numbered, lambda names: [one for one in rows if one.transaction in names]
    )
    return [one.text for one in found.differences]


def test_a_part_may_list_the_steps_of_a_gather_in_any_order(history):
    records, rows = history(("two", 1))
    (part,) = (one.record.part for one in records if getattr(one.record, "part", None))
    part.steps.reverse()
    assert problems(records, rows) == []


def during_the_sleep(records):
    """Move the last transaction to just before the sleeper's wake."""
    last = records[-1].record.transaction
    moved = [one for one in records if one.record.transaction == last]
    others = [one for one in records if one.record.transaction != last]
    wake = [type(one.record).__name__ for one in others].index("Woken")
    return [*others[:wake], *moved, *others[wake:]]


@pytest.mark.parametrize(
    ("transactions", "problem"),
    [
        ([("hold_put", 9), ("take", 1)], "has used 'tea', which"),
        ([("hold_take", 3), ("put", 9)], "has overwritten 'tea'"),
        ([("hold_take", 3), ("take", 2)], None),
        ([("hold_add", 3), ("take", 8)], "key 'tea' has fewer than 8 available"),
    ],
)
def test_a_transaction_beside_a_sleeper_must_respect_its_hold(history, transactions, problem):
    records, rows = history(*transactions)
    assert problems(records, rows) == []
    found = problems(during_the_sleep(records), rows)
    assert [problem in one for one in found] == ([True] if problem else [])


def test_a_take_of_a_held_amount_is_found(history):
    records, rows = history(("hold_take", 3), ("add", 1), ("take", 3))
    (found,) = problems(during_the_sleep(records), rows)
    assert "fewer than 3 available (3 are held)" in found


def test_nothing_is_held_of_a_value_that_the_step_has_overwritten(history):
    records, rows = history(("hold_take", 3), ("catch", 1))
    assert problems(during_the_sleep(records), rows) == []
