"""A flow's function under `FlowRun`: stages, replay, waits, locking steps and faults."""

import asyncio
import gc
import re
from datetime import UTC, datetime, timedelta

import pytest
from pydantic import BaseModel

from raytx import (
    Abort,
    DefiniteError,
    Event,
    Flow,
    Refused,
    SerializableService,
    Service,
    State,
    StepFailed,
    WaitTimeout,
)
from raytx.app_code.cpu_limit import thread_limit
from raytx.orchestrator.core.flows.parts import identity_of, logged_step_of
from raytx.orchestrator.core.flows.run import Commit, Fail, FlowRun, Send, Sleep
from raytx.values.codec import encode_plain
from raytx.wire.records import UNANSWERED, Begun, FlowRecords, Signalled, StepAnswer, Woken

ID = "0" * 32
BEGAN_MS = 1_000
NOW_MS = 2_000


class Number(BaseModel):
    n: int


class Stock(Service):
    name = "stock"

    def prepare_take(self, state: State, request: Number) -> Number | Refused: ...
    def commit_take(self, state: State, request: Number, result: Number) -> None: ...
    def rollback_take(self, state: State, request: Number, result: Number) -> None: ...
    def perform_mail(self, state: State, request: Number) -> Number: ...


class Wallet(SerializableService):
    name = "wallet"

    def transact_add(self, state: State, request: Number) -> Number | Refused: ...


stock = Stock()
wallet = Wallet()
approval = Event("approval", Number)


def take(tx, n=1, **options):
    return tx.step(stock.prepare_take, Number(n=n), **options)


def add(tx, n=1):
    return tx.step(wallet.transact_add, Number(n=n))


def flow_of(function, **changes):
    parts = {"name": "order", "input": Number, "services": [stock, wallet], "events": [approval]}
    return Flow(run=function, **(parts | changes))


def run_of(function, **records):
    begun = Begun(
        ID,
        "key",
        fingerprint=b"",
        flow="order",
        version=1,
        input=encode_plain({"n": 1}),
        began_ms=BEGAN_MS,
        deadline_ms=0,
        duration_ms=0,
    )
    return FlowRun(
        flow_of(function), begun, Number(n=1), FlowRecords(**records), {}, limit=thread_limit()
    )


def answer(run, send, *numbers):
    """Answer each step with a number, or with the code of a refusal."""
    answers = [
        StepAnswer(step.name, code=n)
        if isinstance(n, str)
        else StepAnswer(step.name, encode_plain({"n": n}))
        for step, n in zip(send.steps, numbers, strict=True)
    ]
    return run.answer(answers, NOW_MS)


def to_the_end(function):
    """Answer every step with 1."""
    run = run_of(function)
    following = run.start(NOW_MS)
    while isinstance(following, Send):
        following = answer(run, following, *[1] * len(following.steps))
    return following


def names(send):
    return [step.name for step in send.steps]


async def with_fallback(tx, _) -> Number:
    first, second = await tx.gather(take(tx, 1), take(tx, 2))
    try:
        third = await take(tx, first.n + second.n, name="fast")
    except StepFailed:
        third = await take(tx, 0, name="slow")
    tx.after_commit(stock.perform_mail, third)
    return third


def test_each_stage_logs_the_previous_answers_and_only_successful_steps_commit():
    run = run_of(with_fallback)
    both = run.start(NOW_MS)
    fast = answer(run, both, 3, 4)
    slow = answer(run, fast, "FULL")
    commit = answer(run, slow, 9)

    assert [names(send) for send in (both, fast, slow)] == [["take", "take.2"], ["fast"], ["slow"]]
    assert fast.steps[0].request == encode_plain({"n": 7})
    assert [send.record.number for send in (both, fast, slow)] == [0, 1, 2]
    assert slow.record.answers == [StepAnswer("fast", code="FULL")]
    assert commit.commits == ["take", "take.2", "slow"]
    assert [one.step for one in commit.end.answers] == ["slow"]
    assert [(one.name, one.request) for one in commit.end.performs] == [("mail", commit.end.value)]
    assert flow_of(with_fallback).read_value(commit.end.value) == Number(n=9)


def test_replay_reads_the_logged_answers_and_sends_only_the_last_stage_again():
    run = run_of(with_fallback)
    answer(run, answer(run, run.start(NOW_MS), 3, 4), "FULL")
    run.close()

    again = run_of(with_fallback, stages=run.stages)
    send = again.start(NOW_MS)

    assert names(send) == ["slow"]
    assert send.record is None
    assert answer(again, send, 9).commits == ["take", "take.2", "slow"]


async def other_request(tx, _):
    await tx.gather(take(tx, 1), take(tx, 5))


async def fewer_steps(tx, _):
    await take(tx, 1)


async def waits_instead(tx, _):
    await tx.wait(approval)


async def returns_at_once(tx, _):
    pass


async def aborts_at_once(tx, _):
    raise Abort("NO")


@pytest.mark.parametrize(
    ("changed", "says"),
    [
        (other_request, "made a different request for take.2"),
        (fewer_steps, "asked for take at stock"),
        (waits_instead, "asked for a wait for approval"),
        (returns_at_once, "returned"),
        (aborts_at_once, "aborted with NO"),
    ],
)
def test_a_replay_that_differs_from_the_log_is_a_fault(changed, says):
    run = run_of(with_fallback)
    run.start(NOW_MS)
    run.close()

    fail = run_of(changed, stages=run.stages).start(NOW_MS)

    assert fail.code == "E_REPLAY"
    assert fail.is_fault is True
    assert says in fail.message
    assert re.search(r"test_run.py, line \d+", fail.message)


def test_a_gather_that_raises_abandons_all_steps_of_its_branches():
    async def branch(tx):
        await take(tx)
        tx.after_commit(stock.perform_mail, Number(n=1))
        await take(tx)

    async def function(tx, _):
        try:
            await tx.gather(branch(tx), take(tx, name="other"), tx.gather(take(tx, name="inner")))
        except StepFailed as error:
            await take(tx, name=f"after_{error.step}")

    run = run_of(function)
    send = answer(run, run.start(NOW_MS), 1, "FULL", 1)
    commit = answer(run, send, 1)

    assert commit.commits == ["after_other"]
    assert commit.end.performs == []


def test_an_uncaught_refusal_aborts_with_its_code_service_and_step():
    run = run_of(fewer_steps)

    assert answer(run, run.start(NOW_MS), "FULL") == Fail(
        "FULL", message="", service="stock", step="take"
    )


async def reviewed(tx, _) -> list[str]:
    began = tx.now
    try:
        verdict = await tx.wait(approval, timeout=timedelta(days=3), item="a")
    except WaitTimeout:
        await tx.sleep_until(tx.now + timedelta(seconds=1))
        raise
    return [str(began.timestamp()), str(tx.now.timestamp()), str(verdict.n)]


def test_a_waiting_flow_sleeps_and_wakes_with_the_event_and_the_current_time():
    sleep = run_of(reviewed).start(NOW_MS)
    event = Signalled(ID, "approval", "a", approval.encode({"n": 5}), sender="", at_ms=0)
    woken = Woken(ID, 0, 9_000, by_event=True)
    run = run_of(reviewed, stages=[sleep.record], events=[event], wakes=[woken])

    assert sleep.record.wait.until_ms == NOW_MS + 3 * 86_400_000
    assert run_of(reviewed, stages=[sleep.record], events=[event]).start(NOW_MS) == sleep
    assert flow_of(reviewed).read_value(run.start(NOW_MS).end.value) == ["1.0", "9.0", "5"]
    assert run.has_slept


def test_a_timeout_is_raised_in_the_flow_and_the_next_timer_starts_at_the_wake_time():
    stages = [run_of(reviewed).start(NOW_MS).record]
    wakes = [Woken(ID, 0, 9_000)]
    timer = run_of(reviewed, stages=stages, wakes=wakes).start(NOW_MS)
    fail = run_of(reviewed, stages=[*stages, timer.record], wakes=[*wakes, Woken(ID, 1, 0)]).start(
        0
    )

    assert isinstance(timer, Sleep)
    assert timer.record.wait.until_ms == 10_000
    assert fail.code == "E_WAIT_TIMEOUT"
    assert fail.is_fault is False


async def with_locks(tx, _):
    await take(tx)
    found = await add(tx)
    await tx.gather(take(tx, found.n), add(tx))


def test_locking_steps_run_first_without_being_logged_and_rerun_after_a_restart():
    run = run_of(with_locks)
    answer(run, answer(run, run.start(NOW_MS), 1), 5)
    first = run.restart(NOW_MS)
    second = answer(run, first, 6)
    last = answer(run, second, 1)
    commit = answer(run, last, 1)

    assert [(names(one), one.record) for one in (first, second)] == [
        (["add"], None),
        (["add.2"], None),
    ]
    assert last.record.number == 1
    assert last.steps[0].request == encode_plain({"n": 6})
    assert sorted(commit.commits) == ["add", "add.2", "take", "take.2"]
    assert [step.name for step in commit.end.locking] == ["add", "add.2"]


def test_a_flow_aborts_without_a_fault_if_rerun_locking_steps_change_a_logged_stage():
    run = run_of(with_locks)
    answer(run, answer(run, answer(run, run.start(NOW_MS), 1), 5), 1)
    run.close()

    again = run_of(with_locks, stages=run.stages)
    fail = answer(again, answer(again, again.start(NOW_MS), 6), 1)

    assert fail.code == "E_FINGERPRINT"
    assert fail.is_fault is False


async def uses_gather(tx, _):
    await asyncio.gather(take(tx), take(tx))


async def uses_sleep(tx, _):
    await asyncio.sleep(1)


async def yields(tx, _):
    await asyncio.sleep(0)


async def forgets_await(tx, _):
    take(tx)


async def waits_in_gather(tx, _):
    await tx.gather(tx.wait(approval))


async def hides_its_mistake(tx, _):
    try:
        await tx.step(stock.perform_mail, Number(n=1))
    except Exception:  # noqa: BLE001
        return


async def loops(tx, _):
    while True:
        await take(tx)


async def fans_out(tx, _):
    await tx.gather(*(take(tx) for _ in range(2_000)))


async def returns_another_type(tx, _) -> Number:
    return "text"


async def is_cancelled(tx, _):
    raise asyncio.CancelledError


def calling(call):
    async def function(tx, _):
        await call(tx)

    return function


@pytest.mark.parametrize(
    ("function", "says"),
    [
        (uses_gather, "write tx.gather"),
        (uses_sleep, "tx.sleep instead"),
        (yields, "cannot use asyncio"),
        (forgets_await, "never awaited"),
        (waits_in_gather, "inside tx.gather"),
        (hides_its_mistake, "tx.after_commit"),
        (loops, "at most 1024 steps"),
        (fans_out, "at most 1024 steps"),
        (returns_another_type, "return annotation"),
        (is_cancelled, "CancelledError"),
        (calling(lambda tx: tx.step(Stock.prepare_take, Number(n=1))), "service instance"),
        (calling(lambda tx: tx.step(stock.commit_take, Number(n=1))), "stock.commit_take is not"),
        (calling(lambda tx: tx.step("stock.take", object())), "cannot be sent"),
        (calling(lambda tx: take(tx, timeout=5)), "`timeout` must be a timedelta"),
        (calling(lambda tx: take(tx, name="A b")), "`name` must be"),
        (calling(lambda tx: tx.gather([take(tx)])), "unpack"),
        (calling(lambda tx: tx.wait(Event("other", Number))), "events=[...]"),
        (calling(lambda tx: tx.wait(approval, item=7)), "item must be text"),
        (calling(lambda tx: tx.sleep_until(tx.now.replace(tzinfo=None))), "time zone"),
        (calling(lambda tx: tx.sleep_until(datetime(2000, 1, 1, tzinfo=UTC))), "400 days"),
    ],
)
async def test_a_misuse_is_reported_with_its_line_and_leaves_the_event_loop_alone(function, says):
    loop = asyncio.get_running_loop()
    tasks = asyncio.all_tasks()

    fail = to_the_end(function)
    gc.collect(0)

    assert fail.code == "E_FLOW_FAILED"
    assert fail.is_fault is True
    # The message ends with the line of the call, which may contain the expected text too.
    assert says in fail.message.partition("test_run.py, line")[0]
    assert re.search(r"test_run.py, line \d+", fail.message)
    assert asyncio.get_running_loop() == loop
    assert asyncio.all_tasks() == tasks


def test_a_flow_function_cannot_use_its_tx_after_eviction_from_the_cache():
    seen = []

    async def function(tx, _):
        try:
            await tx.wait(approval)
        finally:
            seen.append("finally")
            await take(tx)
            seen.append("after the step")

    assert isinstance(run_of(function).start(NOW_MS), Sleep)
    assert seen == ["finally"]


def test_a_flow_without_steps_commits():
    assert isinstance(to_the_end(returns_at_once), Commit)


@pytest.mark.parametrize(
    ("changes", "says"),
    [
        ({"function": lambda tx, _: None}, "async def"),
        ({"function": asyncio.Event.wait}, "`tx` and the input"),
        ({"services": [Stock]}, "service instances"),
        ({"services": stock}, "must be a list"),
        ({"events": ["approval"]}, "Event("),
        ({"events": [approval, approval]}, "share a name"),
    ],
)
def test_the_error_for_an_invalid_definition_says_how_to_fix_it(changes, says):
    with pytest.raises(DefiniteError, match=re.escape(says)) as raised:
        flow_of(**({"function": returns_at_once} | changes))

    assert raised.value.code == "E_SAGA_DEFINITION"


def test_an_invalid_event_names_the_wrong_field():
    with pytest.raises(DefiniteError, match="E_INVALID_INPUT: event approval: n"):
        approval.encode({"n": "many"})
    with pytest.raises(DefiniteError, match=r"E_UNKNOWN_EVENT.*it has approval"):
        flow_of(returns_at_once).event_named("aproval")


def test_a_part_lists_its_steps_in_the_order_in_which_they_were_sent():
    async def branch(tx):
        await add(tx, 2)
        await tx.step(stock.prepare_take, Number(n=1))
        await add(tx, 3)

    async def function(tx, _):
        await tx.gather(add(tx), branch(tx))

    run = run_of(function)
    late = logged_step_of(run.start(BEGAN_MS).steps[0])
    run.left_out[identity_of(late)] = StepAnswer(late.name, code=UNANSWERED, is_left_out=True)
    send = run.restart(BEGAN_MS)
    sent = []
    while send.steps:
        sent += [step.name for step in send.steps if step.locking]
        send = answer(run, send, 1)
    run.close()
    # The service would take any step before the first unsettled one as final.
    assert sent == ["add.2", "add"]
    assert send.record.part.unsettled == ("add.2",)


def test_a_trial_run_fails_if_it_needs_a_step_that_the_real_run_has_left_out():
    async def function(tx, _):
        await tx.gather(add(tx, 1), add(tx, 2))

    run = run_of(function)
    first, second = run.start(NOW_MS).steps
    result = StepAnswer(first.name, encode_plain({"n": 1}))
    left_out = StepAnswer(second.name, code=UNANSWERED, is_left_out=True)
    assert isinstance(run.answer([result, left_out], NOW_MS), Fail)
