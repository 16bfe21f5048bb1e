"""After a restore, a served step is sent only with the request that its provider has got."""

import re
from contextlib import suppress
from datetime import timedelta

import pytest

from raytx import Saga, Service, State, Step, StepError, WaitTimeout
from raytx.definitions.definition import encode_plain
from raytx.wire.messages import ActKind, Kind, Status
from unit.orchestrator.core.flows.flow_bench import (
    FlowBench,
    Number,
    _reply,
    add,
    approval,
    flow_of,
    ship,
    stock,
    take,
)
from unit.orchestrator.core.lost_commits import lose_commits

PARKED = [("", "E_FAILOVER")]


class Checker(Service):
    name = "checker"

    def prepare_check(self, state: State, request: Number) -> bool: ...
    def commit_check(self, state: State, request: Number, result: bool) -> None: ...
    def rollback_check(self, state: State, request: Number, result: bool) -> None: ...


checker = Checker()


def pay(tx, n):
    return take(tx, n, name="pay")


async def from_a_locking_step(tx, _):
    await pay(tx, (await add(tx, 7)).n)


async def from_a_compensating_step(tx, _):
    await pay(tx, (await ship(tx, 7)).n)


async def from_a_gather(tx, _):
    first, _ = await tx.gather(add(tx, 7), ship(tx))
    await pay(tx, 7 if first.n > 1 else 8)


async def from_a_test_for_none(tx, _):
    await pay(tx, 8 if await add(tx) is None else 7)


async def from_a_class(tx, _):
    await pay(tx, 8 if isinstance(await add(tx), str) else 7)


async def from_the_time(tx, _):
    await pay(tx, 7 + (tx.now.year < 2_000))


async def from_a_fallback(tx, _):
    try:
        await add(tx)
        price = 7
    except StepError:
        price = 8
    await pay(tx, price)


async def from_a_fallback_for_one_code(tx, _):
    price = 7
    try:
        await add(tx)
    except StepError as error:
        if error.code != "NO_VOUCHER":
            raise
        price = 8
    await pay(tx, price)


async def from_a_refusal(tx, _):
    price = 7
    with suppress(StepError):
        await add(tx, -1)
        price = 8
    await pay(tx, price)


async def from_two_refusals(tx, _):
    failures = 0
    for _ in range(2):
        try:
            await add(tx)
        except StepError:
            failures += 1
    await pay(tx, 7 + (failures == 2))


async def from_a_forgiven_error(tx, _):
    price = 7
    booked = await add(tx)
    with suppress(TypeError):
        price -= booked
    await pay(tx, price)


async def after_the_commit(tx, _):
    tx.after_commit(stock.perform_mail, await add(tx, 7), name="pay")


async def from_the_input(tx, number):
    booked = await tx.gather(add(tx), ship(tx))
    await pay(tx, number.n)
    return booked[0]


async def after_an_optional_step(tx, number):
    with suppress(StepError):
        await add(tx)
    await pay(tx, number.n)


async def after_the_commit_from_the_input(tx, number):
    booked = await add(tx)
    tx.after_commit(stock.perform_mail, number, name="pay")
    return booked


def retried(function, served=("pay",)) -> FlowBench:
    async def flow(tx, number):
        await tx.wait(approval)
        return await function(tx, number)

    bench = FlowBench(flow, external={("stock", "take")})
    bench.submit(n=7)
    lose_commits(bench).act(ActKind.RETRY, served=served)
    bench.signal()
    return bench


def confirmation(bench: FlowBench) -> str:
    return re.search(r"--served (\S+);", bench.stored().parked[0].message)[1]


def assert_needs_confirmation(bench: FlowBench) -> None:
    assert bench.marks() == PARKED
    assert bench.stored().parked[0].message.endswith("The request is now {'n': 7}")
    assert not any("{'n': 7}" in event.message for event in bench.events)
    for unconfirmed in ("pay", "pay@00000000"):
        bench.act(ActKind.RETRY, served=(unconfirmed,))
        assert "pay" not in (command.step for command in bench.sent)
    bench.act(ActKind.RETRY, served=(confirmation(bench),))
    assert bench.stored().state.name == "COMMITTED"


@pytest.mark.parametrize(
    "function",
    [
        *(from_a_locking_step, from_a_compensating_step, from_a_gather, from_a_test_for_none),
        *(from_a_class, from_the_time, from_a_fallback, from_a_fallback_for_one_code),
        *(from_a_refusal, from_two_refusals, from_a_forgiven_error, after_the_commit),
    ],
)
def test_a_request_that_may_have_changed_waits_for_an_operator_to_compare_it(function):
    assert_needs_confirmation(retried(function))


@pytest.mark.parametrize(
    "function", [from_the_input, after_an_optional_step, after_the_commit_from_the_input]
)
def test_a_request_that_rests_on_no_lost_value_is_sent(function):
    assert retried(function).stored().state.name == "COMMITTED"


def test_a_request_may_rest_on_the_answer_to_another_served_step():
    assert retried(from_a_compensating_step, ("pay", "ship")).stored().state.name == "COMMITTED"


def test_a_request_may_rest_on_results_and_times_that_the_log_has():
    async def flow(tx, _):
        price = (await add(tx, 7)).n + tx.now.year
        await tx.wait(approval)
        await pay(tx, price)

    bench = FlowBench(flow, external={("stock", "take")})
    bench.submit()
    lose_commits(bench).act(ActKind.RETRY, served=("pay",))
    bench.signal()
    assert bench.stored().state.name == "COMMITTED"


def retried_with_checks(price_of, checks=1) -> FlowBench:
    async def flow(tx, _):
        await tx.wait(approval)
        answers = [await tx.step(checker.prepare_check, Number()) for _ in range(checks)]
        if price := price_of(*answers):
            await pay(tx, price)

    services = [stock, checker]
    bench = FlowBench(flow_of(flow, services=services), external={("stock", "take")})
    serve = bench._serve
    yes = {"status": Status.YES, "result": encode_plain(True)}
    bench._serve = lambda one: (
        _reply(one, **yes) if (one.operation, one.kind) == ("check", Kind.PREPARE) else serve(one)
    )
    bench.submit()
    lose_commits(bench).act(ActKind.RETRY, served=("pay",))
    bench.signal()
    return bench


def test_a_lost_boolean_may_decide_whether_to_pay_but_not_how_much():
    assert retried_with_checks(lambda is_due: 7 if is_due else 0).stored().state.name == "COMMITTED"
    assert_needs_confirmation(retried_with_checks(lambda is_due: 7 if is_due else 8))
    assert_needs_confirmation(retried_with_checks(lambda a, b: (8, 0, 7)[a + b], checks=2))


def timed_out(receive, on_event) -> FlowBench:
    async def flow(tx, _):
        try:
            price = on_event(await getattr(tx, receive)(approval, timeout=timedelta(hours=1)))
        except WaitTimeout:
            price = 7
        if price:
            await pay(tx, price)

    bench = FlowBench(flow, external={("stock", "take")})
    bench.submit()
    lose_commits(bench).act(ActKind.RETRY, served=("pay",))
    bench.wait(3_600_000)
    return bench


@pytest.mark.parametrize("receive", ["wait", "receive"])
def test_a_wait_that_times_out_may_have_got_its_event_in_the_lost_run(receive):
    assert_needs_confirmation(timed_out(receive, lambda _: 6))
    assert_needs_confirmation(timed_out(receive, lambda event: 7 if event else 6))
    for price in (0, 7):
        assert timed_out(receive, lambda _, price=price: price).stored().state.name == "COMMITTED"


def test_a_confirmation_holds_only_for_the_request_that_the_operator_has_seen():
    bench = retried(from_a_locking_step)
    confirmed = confirmation(bench)
    serve = bench._serve
    other = {"status": Status.YES, "result": encode_plain({"n": 60})}
    bench._serve = lambda one: _reply(one, **other) if one.kind is Kind.PREPARE else serve(one)
    bench.act(ActKind.RETRY, served=(confirmed,))
    assert "pay" not in bench.steps(Kind.PREPARE)
    assert confirmation(bench) != confirmed


def retried_saga(request, served=("pay",), **more) -> FlowBench:
    steps = [
        Step(name="add", service="wallet", request=lambda context: context.input),
        Step(name="pay", service="stock", operation="take", request=request, after=["add"], **more),
    ]
    bench = FlowBench(Saga(name="order", input=Number, steps=steps), external={("stock", "take")})
    bench.silent = {"add"}
    bench.submit(n=7)
    bench.silent = set()
    lose_commits(bench).act(ActKind.RETRY, served=served)
    return bench


@pytest.mark.parametrize("after_commit", [False, True])
def test_the_same_rule_holds_for_a_saga(after_commit):
    assert_needs_confirmation(retried_saga(lambda c: c.results["add"], after_commit=after_commit))
    bench = retried_saga(lambda context: context.input, after_commit=after_commit)
    assert bench.stored().state.name == "COMMITTED"


def test_a_builder_cannot_hide_its_use_of_a_result_by_catching_errors():
    def request(context):
        with suppress(KeyError, TypeError):
            return {"n": 7 - context.results["add"]["credit"]}
        return {"n": 7}

    assert_needs_confirmation(retried_saga(request))


def test_a_saga_does_not_pay_again_for_a_replacement_that_the_log_has_lost():
    bench = retried_saga(lambda context: context.input, served=("pay.r1",))
    assert bench.marks() == PARKED
    assert bench.steps(Kind.PREPARE) == []
