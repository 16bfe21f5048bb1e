"""A mistake in a flow fails that transaction, and harms neither the others nor the shard."""

from __future__ import annotations

import asyncio
import gc
import re
from contextlib import suppress
from types import SimpleNamespace

import pytest

from raytx import Abort, Step
from raytx.orchestrator.core.flows import run as flow_run
from raytx.wire.messages import Kind, Status
from unit.orchestrator.core.flows.flow_bench import FlowBench, approval, flow_of, ship, stock, take

PREPARE, COMMIT, ROLLBACK, PERFORM = Kind
FAILED = ("ABORTED", "E_FLOW_FAILED")


@pytest.mark.filterwarnings("ignore::pytest.PytestUnraisableExceptionWarning")
@pytest.mark.parametrize("has_finally", [False, True])
async def test_an_async_generator_is_not_closed_in_the_shards_event_loop(has_finally: bool) -> None:
    async def verdicts(tx):
        try:
            yield await tx.wait(approval)
        finally:
            if has_finally:
                await take(tx)

    async def reviewed(tx, _) -> None:
        async for _verdict in verdicts(tx):
            pass

    # Any such error would terminate a shard's process.
    errors = []
    asyncio.get_running_loop().set_exception_handler(lambda _, context: errors.append(context))
    bench = FlowBench(reviewed)
    assert bench.said(bench.submit()) == ("WAITING", "")
    for _ in range(4):
        gc.collect(0)
        await asyncio.sleep(0)
    assert errors == []


@pytest.mark.parametrize("is_performed", [False, True])
def test_a_flow_cannot_use_the_tx_of_another_flow(is_performed: bool) -> None:
    shared = SimpleNamespace()

    async def sharing(tx, order) -> None:
        shared.tx = tx
        await take(tx, name=f"hold{order.n}")
        if is_performed:
            shared.tx.after_commit(stock.perform_mail, order)
        else:
            await take(shared.tx, name="ship")

    bench = FlowBench(sharing)
    bench.silent = {"hold1", "hold2"}
    first = bench.submit("a", 1)
    second = bench.submit("b", 2)
    bench.silent = set()
    for prepare in bench.sent[:2]:
        bench.reply(prepare, Status.YES, result=prepare.request)
    assert bench.said(first) == FAILED
    assert bench.said(second) == ("COMMITTED", "")
    assert "another flow" in bench.answers[first].message
    assert bench.steps(PERFORM) == (["mail"] if is_performed else [])


def test_a_retry_loop_cannot_swallow_a_programming_error() -> None:
    rounds = []

    async def stubborn(tx, _) -> None:
        # With `while True`, this would hang the shard
        for number in range(3):
            rounds.append(number)
            with suppress(Exception):
                await take(tx, timeout=5)

    bench = FlowBench(stubborn)
    assert bench.said(bench.submit()) == FAILED
    assert rounds == [0]


@pytest.mark.parametrize(
    "call",
    [
        lambda tx: tx.start("order", {}, key="other"),
        lambda tx: tx.signal(approval, {}, key="other"),
        lambda tx: tx.after_commit(stock.perform_mail, {}),
        lambda tx: tx.log.debug("paid"),
    ],
    ids=["start", "signal", "after_commit", "log"],
)
def test_awaiting_a_call_that_returns_nothing_says_to_drop_the_await(call) -> None:
    async def awaits(tx, _) -> None:
        await call(tx)

    bench = FlowBench(awaits)
    outcome = bench.answers[bench.submit()]
    assert outcome.code == "E_FLOW_FAILED"
    assert re.search(r"line \d+, in awaits: await call\(tx\)\).*drop the `await`", outcome.message)


class Forgetful(Abort):
    def __init__(self) -> None:
        """Deliberately skips `Abort.__init__`."""


class Detailed(Abort):
    def __init__(self) -> None:
        super().__init__("REJECTED")
        self.step = ["review"]
        self.message = "x" * 5_000


@pytest.mark.parametrize(("error", "code"), [(Forgetful, "E_FLOW_FAILED"), (Detailed, "REJECTED")])
def test_a_subclass_of_abort_cannot_crash_the_shard(error: type[Abort], code: str) -> None:
    async def aborts(tx, _) -> None:
        await take(tx)
        raise error

    bench = FlowBench(aborts)
    assert bench.said(bench.submit()) == ("ABORTED", code)
    assert len(bench.stored().decided.message) <= 1_000
    assert bench.steps(ROLLBACK) == ["take"]


def test_an_event_item_may_be_a_subclass_of_str() -> None:
    class Seller(str):
        __slots__ = ()

    async def reviewed(tx, _) -> None:
        await tx.wait(approval, item=Seller("acme"))

    bench = FlowBench(reviewed)
    assert bench.answers[bench.submit()].wait.item == "acme"


def test_after_commit_requests_count_towards_the_limit(monkeypatch: pytest.MonkeyPatch) -> None:
    async def mails(tx, _) -> None:
        for _ in range(10):
            tx.after_commit("stock.mail", {"n": 1, "attachment": bytes(200)})

    monkeypatch.setattr(flow_run, "FLOW_BYTES_MAX", 1_000)
    bench = FlowBench(mails)
    assert bench.said(bench.submit()) == ("ABORTED", "E_TOO_LARGE")


def test_a_step_cannot_take_the_name_of_an_after_abort_step() -> None:
    async def aborts(tx, _) -> None:
        await take(tx, name="sorry")
        raise Abort("NO")

    sorry = Step(
        name="sorry", service="stock", operation="mail", after_abort=True, request=lambda _: {}
    )
    bench = FlowBench(flow_of(aborts, steps=[sorry]))
    bench.submit()
    assert bench.steps(PERFORM) == ["sorry"]
    assert bench.said(1) == FAILED
    assert "name=" in bench.answers[1].message


async def spins(tx, _) -> None:
    await take(tx)
    while True:
        pass


async def spins_in_a_branch(tx, order) -> None:
    with suppress(BaseException):
        await tx.gather(spins(tx, order))
    await take(tx)


async def catches_its_closing(tx, _) -> None:
    await take(tx)
    while True:
        with suppress(BaseException):
            await tx.wait(approval)


async def catches_its_mistake(tx, _) -> None:
    await take(tx)
    while True:
        with suppress(BaseException):
            await take(tx, timeout=5)


@pytest.mark.parametrize(
    ("function", "says"),
    [
        (spins, "was interrupted"),
        (spins_in_a_branch, "was interrupted"),
        (catches_its_closing, "bare `except:`"),
        (catches_its_mistake, "`timeout` must be a timedelta"),
    ],
)
@pytest.mark.usefixtures("prompt_interruptions")
def test_a_flow_that_never_yields_is_interrupted_and_fails_alone(
    function, says, monkeypatch
) -> None:
    monkeypatch.setattr("raytx.orchestrator.core.flows.run.CALL_S_MAX", 0.2)
    bench = FlowBench(function)
    outcome = bench.answers[bench.submit()]
    assert outcome.code == "E_FLOW_FAILED"
    assert bench.steps(ROLLBACK) == ["take"]
    assert says in outcome.message
    assert re.search(r"\.py, line \d+", outcome.message)


def test_branches_that_ignore_being_closed_do_not_outlive_the_flow() -> None:
    async def insists(tx) -> None:
        while True:
            with suppress(BaseException):
                await take(tx)
                await take(tx)

    async def function(tx, _) -> None:
        branches.extend([insists(tx), insists(tx)])
        await tx.gather(*branches, ship(tx, -1))

    branches = []
    bench = FlowBench(function)
    # Otherwise the garbage collector would close the branches later, with no time limit on their
    # loops.
    assert bench.said(bench.submit()) == FAILED
    assert [one.cr_frame for one in branches] == [None] * 2


def test_a_step_in_the_finally_clause_of_an_abandoned_branch_is_named() -> None:
    async def tidy(tx) -> None:
        try:
            await take(tx)
            await take(tx)
        finally:
            await take(tx, name="cleanup")

    async def function(tx, _) -> None:
        with suppress(Exception):
            await tx.gather(tidy(tx), tidy(tx), ship(tx, -1))

    bench = FlowBench(function)
    outcome = bench.answers[bench.submit()]
    assert outcome.code == "E_FLOW_FAILED"
    assert "`finally`" in outcome.message
    assert re.search(r"line \d+, in tidy", outcome.message)


def test_a_sleeper_that_logged_a_step_from_a_finally_clause_still_finishes() -> None:
    async def tidy(tx) -> None:
        try:
            await take(tx)
            await take(tx)
        finally:
            if bench.stored().flow.wakes:
                await take(tx, name="cleanup")

    async def function(tx, _) -> None:
        with suppress(Exception):
            await tx.gather(tidy(tx), ship(tx, -1))
        await tx.wait(approval)

    bench = FlowBench(function)
    bench.submit()
    bench.signal()
    assert bench.said(bench.lookup()) == ("COMMITTED", "")
