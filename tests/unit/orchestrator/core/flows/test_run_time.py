"""`tx.now` advances with the answers that the log records, and is the same on replay."""

from contextlib import suppress
from datetime import timedelta

import pytest

from raytx import StepError, WaitTimeout
from raytx.definitions.asked import EPOCH, MS
from raytx.definitions.definition import decode_plain, encode_plain
from raytx.wire.messages import ActKind, Kind, Status
from raytx.wire.records import Begun, Decided, Ended, Staged
from unit.orchestrator.core.flows.flow_bench import (
    FlowBench,
    add,
    approval,
    begin_as_earlier_release,
    ship,
    take,
)
from unit.orchestrator.core.lost_commits import lose_commits

BEGAN_MS = 1_700_000_000_000


def age_ms(tx) -> int:
    return (tx.now - EPOCH) // MS - BEGAN_MS


def started(function, *silent: str, **options) -> FlowBench:
    bench = FlowBench(function, **options)
    bench.silent.update(silent)
    bench.submit()
    return bench


def answer(bench: FlowBench, step: str, after_ms: int, n: int = 1) -> None:
    """Answer the latest prepare of a silent step, which is answered at once from then on."""
    bench.tick(after_ms)
    bench.silent.remove(step)
    prepare = [one for one in bench.sent if (one.step, one.kind) == (step, Kind.PREPARE)][-1]
    if n < 0:
        bench.reply(prepare, Status.NO, code="NEGATIVE")
    else:
        bench.reply(prepare, Status.YES, result=encode_plain({"n": n}))


def requests(bench: FlowBench, step: str) -> set[int]:
    prepares = (one for one in bench.sent if (one.step, one.kind) == (step, Kind.PREPARE))
    return {decode_plain(prepare.request)["n"] for prepare in prepares}


def value(bench: FlowBench):
    decided = bench.stored().decided
    assert decided.reason is None
    return decode_plain(decided.flow.value)


async def two_calls(tx, _) -> list[int]:
    ages = [age_ms(tx)]
    with suppress(StepError):
        await take(tx, timeout=timedelta(seconds=5))
    ages.append(age_ms(tx))
    await ship(tx, age_ms(tx))
    return [*ages, age_ms(tx)]


@pytest.mark.parametrize("n", [1, -1], ids=["result", "refusal"])
def test_the_time_is_that_of_the_latest_answer(n):
    bench = started(two_calls, "take", "ship")
    answer(bench, "take", 300, n)
    answer(bench, "ship", 400)
    assert value(bench) == [0, 300, 700]
    assert [type(record) for record in bench.records] == [Begun, Staged, Staged, Decided, Ended]


def test_a_timeout_advances_the_time():
    bench = started(two_calls, "take")
    bench.tick(6_000)
    assert value(bench) == [0, 5_000, 5_000]


def test_a_time_that_has_reached_a_call_survives_a_crash():
    bench = started(two_calls, "take", "ship")
    answer(bench, "take", 300)
    bench.tick(2_000)
    bench.silent.clear()
    bench.restart()
    assert requests(bench, "ship") == {300}
    assert value(bench) == [0, 300, 2_300]


def test_a_time_that_has_reached_only_a_locking_step_is_taken_again_after_a_crash():
    async def flow(tx, _) -> int:
        await take(tx)
        return (await add(tx, age_ms(tx))).n

    bench = started(flow, "take", "add")
    answer(bench, "take", 300)
    bench.tick(2_000)
    bench.silent.clear()
    bench.restart()
    assert requests(bench, "add") == {300, 2_300}
    assert value(bench) == 2_300


async def charge_after_a_lock(tx, _) -> int:
    await take(tx)
    price = await add(tx, age_ms(tx))
    await ship(tx, price.n + age_ms(tx))
    return age_ms(tx)


def test_locking_steps_leave_the_time_alone_so_that_a_rerun_repeats_its_call():
    bench = started(charge_after_a_lock, "take", "add", "ship")
    answer(bench, "take", 300)
    answer(bench, "add", 400, n=300)
    bench.tick(2_000)
    bench.silent.clear()
    bench.restart()
    assert (requests(bench, "add"), requests(bench, "ship")) == ({300}, {600})
    assert bench.steps(Kind.ROLLBACK) == []
    assert value(bench) == 2_700


def test_a_call_that_replaces_another_keeps_the_times_before_it():
    bench = started(charge_after_a_lock, "take", "add", "ship")
    answer(bench, "take", 300)
    answer(bench, "add", 400, n=7)
    bench.tick(2_000)
    bench.silent.clear()
    bench.restart()
    assert (requests(bench, "ship"), requests(bench, "ship.r1")) == ({307}, {600})
    assert value(bench) == 2_700


def test_the_branches_of_a_gather_see_its_last_answer_also_after_a_wait():
    async def flow(tx, _) -> list[int]:
        async def branch(name: str) -> int:
            await take(tx, name=name)
            return (await ship(tx, age_ms(tx), name=f"ship_{name}")).n

        ages = await tx.gather(branch("fast"), branch("slow"))
        await tx.wait(approval)
        return [*ages, age_ms(tx)]

    bench = started(flow, "fast", "slow")
    answer(bench, "fast", 100)
    answer(bench, "slow", 400)
    bench.tick(9_000)
    bench.restart()
    bench.signal()
    assert value(bench) == [500, 500, 9_500]


@pytest.mark.parametrize(("needs_sibling", "due"), [(False, 1_100), (True, 3_100)])
def test_a_failed_gather_has_the_time_at_which_the_flow_went_on(needs_sibling, due):
    async def flow(tx, _) -> int:
        async def branch() -> None:
            with suppress(*[StepError] if needs_sibling else []):
                await take(tx)

        with suppress(StepError):
            await tx.gather(branch(), ship(tx))
        age = age_ms(tx)
        await tx.wait(approval)
        return age

    bench = started(flow, "take", "ship")
    answer(bench, "take", 100, n=-1)
    answer(bench, "ship", 3_000)
    bench.tick(2_000)
    bench.signal()
    assert value(bench) == due


async def call_wait_and_call(tx, _) -> list[int]:
    await take(tx)
    ages = [age_ms(tx)]
    await tx.wait(approval)
    ages.append(age_ms(tx))
    await ship(tx)
    return [*ages, age_ms(tx)]


def test_the_time_stands_still_while_the_clock_is_behind():
    bench = started(call_wait_and_call, "take")
    answer(bench, "take", 900)
    bench.now_ms -= 500
    bench.restart()
    bench.signal()
    assert value(bench) == [900, 900, 900]


def test_an_event_that_needed_no_wait_advances_the_time_to_its_arrival():
    async def flow(tx, _) -> list[int]:
        await add(tx)
        await tx.receive(approval)
        age = age_ms(tx)
        await ship(tx, age)
        await tx.sleep(timedelta(seconds=1))
        return [age, age_ms(tx)]

    bench = started(flow, "add")
    bench.tick(700)
    bench.signal()
    bench.tick(2_000)
    bench.silent.clear()
    bench.restart()
    bench.wait(1_000)
    assert value(bench) == [700, 3_700]


def test_a_timeout_that_is_computed_from_the_time_ends_at_its_date():
    async def flow(tx, _) -> None:
        closes = tx.now + timedelta(minutes=1)
        await take(tx)
        with suppress(WaitTimeout):
            await tx.wait(approval, timeout=closes - tx.now)

    bench = started(flow, "take")
    answer(bench, "take", 4_000)
    assert bench.stored().flow.wake_ms == BEGAN_MS + 60_000


def test_a_transaction_of_an_earlier_release_has_only_the_times_of_its_begin_and_wakes(monkeypatch):
    begin_as_earlier_release(monkeypatch)
    bench = started(call_wait_and_call, "take", "ship")
    answer(bench, "take", 900)
    bench.tick(100)
    bench.signal()
    answer(bench, "ship", 400)
    assert value(bench) == [0, 1_000, 1_000]


def retried_after_a_loss(bench: FlowBench, *served: str) -> None:
    bench.tick(1_000)
    lose_commits(bench)
    bench.silent.clear()
    bench.act(ActKind.RETRY, served=served)


def assert_awaits_comparison(bench: FlowBench, step: str) -> None:
    (parked,) = bench.stored().parked
    assert parked.confirmation.startswith(f"{step}@")
    assert requests(bench, step) == set()


PROVIDERS = {("stock", "take"), ("post", "take")}


def test_the_time_of_an_answer_is_lost_even_if_its_provider_repeats_the_answer():
    bench = started(two_calls, "take", external=PROVIDERS)
    retried_after_a_loss(bench, "take", "ship")
    assert_awaits_comparison(bench, "ship")


def test_a_time_that_the_restored_log_has_is_not_lost():
    async def flow(tx, _) -> int:
        await take(tx)
        age = age_ms(tx)
        await take(tx, name="check")
        return (await ship(tx, age)).n

    bench = started(flow, "take", "check", external=PROVIDERS)
    answer(bench, "take", 300)
    retried_after_a_loss(bench, "take", "check", "ship")
    assert value(bench) == 300


def test_the_time_is_lost_if_the_lost_run_may_have_slept_for_an_event_that_the_log_has():
    async def flow(tx, _) -> None:
        await add(tx)
        await tx.receive(approval)
        await ship(tx, age_ms(tx))

    bench = started(flow, "add", external=PROVIDERS)
    bench.signal()
    retried_after_a_loss(bench, "ship")
    assert_awaits_comparison(bench, "ship")
