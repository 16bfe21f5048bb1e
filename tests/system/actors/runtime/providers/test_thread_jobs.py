"""A rollback by id awaits a prepare's threads, and a queue for threads is reported."""

import asyncio
import threading
from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace

import pytest
from pydantic import BaseModel

from polling import WAIT_S, async_until
from raytx import Call, Refused, Service
from raytx.actors.runtime.handlers.handler_threads import on_thread
from raytx.actors.runtime.providers import hung_calls, thread_jobs
from raytx.actors.runtime.providers.async_calls import CALLS_AT_ONCE_MAX, AsyncCalls, CallThread
from raytx.actors.runtime.providers.provider import Provider
from raytx.actors.runtime.steps.work import Work
from raytx.definitions.definition import encode_plain
from raytx.definitions.settings import BreakerPolicy
from raytx.deploy.in_process.external_calls import AppLoopThread
from raytx.wire.messages import Command, Kind

CALL_MS = 100


class Nothing(BaseModel): ...


class SlowSdk(Service):
    """Each way of reaching a thread is an operation. The SDK charges when the test lets it."""

    name = "cards"
    call_ms_max = CALL_MS

    def __init__(self):
        super().__init__()
        self.changed = dict(self.bound)
        self.go = threading.Event()
        self.happened = []
        self.own_pool = ThreadPoolExecutor(1)
        self.answers = []
        self.failures = []

    def charge(self):
        self.happened.append("begun")
        self.go.wait(WAIT_S)
        self.happened.append("charged")

    def prepare_plain(self, call: Call, request: Nothing) -> None:
        self.charge()

    async def prepare_to_thread(self, call: Call, request: Nothing) -> None:
        await asyncio.to_thread(self.charge)

    async def prepare_shielded(self, call: Call, request: Nothing) -> None:
        await asyncio.shield(asyncio.get_running_loop().run_in_executor(None, self.charge))

    async def prepare_own_pool(self, call: Call, request: Nothing) -> None:
        await asyncio.get_running_loop().run_in_executor(self.own_pool, self.charge)

    async def perform_blocking(self, call: Call, request: Nothing) -> None:
        self.charge()

    async def prepare_burst(self, call: Call, request: Nothing) -> None:
        await asyncio.gather(*(asyncio.to_thread(self.charge) for _ in range(33)))

    def rollback_plain(self, call: Call, request: Nothing, result: None) -> None:
        assert call.reference == "order-pay"
        self.happened.append("refunded")

    rollback_to_thread = rollback_shielded = rollback_own_pool = rollback_burst = rollback_plain
    commit_plain = commit_to_thread = commit_shielded = commit_own_pool = commit_burst = None

    def calls_on(self, thread):
        provider = Provider(self.name, BreakerPolicy())
        ports = self.answers.extend, self.failures.extend, self.failures.append
        return AsyncCalls(self.name, self.changed, *ports, thread=thread, provider=provider)


def work(kind, operation):
    return Work(Command("order", "pay", kind, 1, 1, operation, encode_plain({})), "shard")


@pytest.fixture
def sdk():
    sdk = SlowSdk()
    yield sdk
    sdk.go.set()
    sdk.own_pool.shutdown()


@pytest.fixture(params=["on Ray", "in one process"])
def thread(request):
    thread = CallThread("calls") if request.param == "on Ray" else AppLoopThread()
    yield thread
    if isinstance(thread, AppLoopThread):
        thread.leave(None)
    thread.close()


@pytest.fixture
def events(monkeypatch):
    logged = []
    for module in "async_calls", "hung_calls":
        monkeypatch.setattr(
            f"raytx.actors.runtime.providers.{module}.log_event",
            lambda event, **_: logged.append(event),
        )
    return logged


def rollback_by_id(sdk, operation):
    """Make an operation's rollback need the result, and return the message that asks for it."""
    sdk.changed[operation] = replace(sdk.changed[operation], needs_result=True)
    call = work(Kind.PREPARE, operation).command
    return Work(work(Kind.ROLLBACK, operation).command, "shard", call=call)


@pytest.mark.parametrize("operation", ["plain", "to_thread", "shielded", "own_pool"])
@pytest.mark.parametrize("is_reloaded", [False, True])
async def test_a_rollback_by_id_waits_for_the_thread(sdk, thread, operation, is_reloaded):
    rollback = rollback_by_id(sdk, operation)
    calls = sdk.calls_on(thread)
    calls.start(work(Kind.PREPARE, operation))
    await async_until(lambda: sdk.failures)
    if is_reloaded:
        calls = sdk.calls_on(thread)
    calls.start(rollback)
    await asyncio.sleep(2 * CALL_MS / 1_000)
    sdk.go.set()
    await async_until(lambda: sdk.answers)
    assert sdk.happened == ["begun", "charged"] * 2


async def test_it_waits_for_a_limited_time(sdk, thread, monkeypatch):
    monkeypatch.setattr(hung_calls, "THREADS_S_MAX", 3 * hung_calls.THREADS_POLL_S)
    rollback = rollback_by_id(sdk, "plain")
    calls = sdk.calls_on(thread)
    calls.start(work(Kind.PREPARE, "plain"))
    await async_until(lambda: sdk.failures)
    calls.start(rollback)
    await async_until(lambda: sdk.happened, ["begun"] * 2)


async def test_a_prepare_that_hangs_past_the_last_rollback_is_reported_once(
    sdk, thread, events, monkeypatch
):
    monkeypatch.setattr(hung_calls, "THREADS_S_MAX", 2 * hung_calls.THREADS_POLL_S)
    sdk.calls_on(thread).start(work(Kind.PREPARE, "plain"))
    await async_until(lambda: "thread_outlives_step" in events)
    await asyncio.sleep(3 * hung_calls.THREADS_POLL_S)
    assert events.count("thread_outlives_step") == 1


async def test_no_refusal_is_final_while_an_earlier_thread_may_still_charge(sdk, thread):
    def prepare(call, request):
        if not sdk.happened:
            sdk.charge()
        return Nothing() if "charged" in sdk.happened else Refused("SOLD_OUT")

    sdk.changed["plain"] = replace(sdk.changed["plain"], run=on_thread(prepare), needs_result=True)
    calls = sdk.calls_on(thread)
    calls.start(work(Kind.PREPARE, "plain"))
    await async_until(lambda: sdk.failures)
    calls.start(work(Kind.PREPARE, "plain"))
    await asyncio.sleep(2 * CALL_MS / 1_000)
    sdk.go.set()
    (answered,) = await async_until(lambda: sdk.answers)
    assert answered.answer == Nothing()


async def test_a_rollback_by_reference_leaves_the_thread_to_later_repeats(sdk, thread):
    calls = sdk.calls_on(thread)
    calls.start(work(Kind.PREPARE, "plain"))
    await async_until(lambda: sdk.happened)
    calls.start(work(Kind.ROLLBACK, "plain"))
    rollback, _ = await async_until(lambda: sdk.answers)
    assert sdk.happened == ["begun", "refunded", "refunded"]
    assert rollback.may_arrive_late


@pytest.mark.parametrize("operation", ["plain", "to_thread"])
async def test_a_step_leaves_only_two_hung_threads_and_they_are_named(
    sdk, thread, events, operation
):
    calls = sdk.calls_on(thread)
    for attempt in range(1, 5):
        calls.start(work(Kind.PREPARE, operation))
        await async_until(lambda: len(sdk.failures), attempt)
    assert sdk.happened == ["begun"] * 2
    line = "in charge: self.go.wait(WAIT_S))"
    assert all(line in handled.reply.message for handled in sdk.failures)
    await async_until(lambda: list(calls.hung.report().values()), [2])
    (place,) = calls.hung.report()
    assert place.startswith(f"prepare_{operation} (")
    assert place.endswith(line)
    assert events.count("call_hangs") == 2
    sdk.go.set()
    await async_until(calls.hung.report, {})
    calls.start(work(Kind.PREPARE, operation))
    await async_until(lambda: sdk.answers)


async def test_a_step_whose_rollback_hangs_too_fills_only_two_slots(thread, monkeypatch):
    def hang(self, call: Call, request: Nothing, result: None) -> None:
        self.charge()

    monkeypatch.setattr(SlowSdk, "rollback_plain", hang)
    sdk = SlowSdk()
    calls = sdk.calls_on(thread)
    slots = calls._queues._slots
    for attempt, kind in enumerate([Kind.PREPARE] * 3 + [Kind.ROLLBACK] * 3, 1):
        calls.start(work(kind, "plain"))
        await async_until(lambda: len(sdk.failures), attempt)
        assert slots._all_free == CALLS_AT_ONCE_MAX - min(attempt, 2)
    assert len(sdk.happened) == 4
    sdk.go.set()
    await async_until(lambda: slots._all_free, CALLS_AT_ONCE_MAX)


async def test_a_blocked_loop_is_blamed_on_the_line_of_the_app(sdk, thread):
    calls = sdk.calls_on(thread)
    calls.start(work(Kind.PERFORM, "blocking"))
    (failure,) = await async_until(lambda: sdk.failures)
    sdk.go.set()
    assert "in charge: self.go.wait(WAIT_S))" in failure.reply.message
    assert "plain `def`" in failure.reply.message


async def test_closing_does_not_wait_for_the_thread(sdk):
    calls = sdk.calls_on(CallThread("calls"))
    calls.start(work(Kind.PREPARE, "plain"))
    await async_until(lambda: sdk.happened)
    calls.start(work(Kind.ROLLBACK, "plain"))
    await async_until(lambda: sdk.happened, ["begun", "refunded"])
    await calls.close()
    assert sdk.happened == ["begun", "refunded"]


@pytest.mark.parametrize("operation", ["burst", "to_thread"])
async def test_a_timeout_blames_the_pool_if_the_call_was_queued_there(
    sdk, thread, events, monkeypatch, operation
):
    is_queued = operation == "burst"
    monkeypatch.setattr(thread_jobs, "QUEUED_S_MIN", 0.3)
    monkeypatch.setattr(SlowSdk, "call_ms_max", 600)
    sdk.__init__()
    calls = sdk.calls_on(thread)
    calls.start(work(Kind.PREPARE, operation))
    (failure,) = await async_until(lambda: sdk.failures)
    assert ("plain `def`" in failure.reply.message) is is_queued
    assert calls.queues_for_threads is is_queued
    assert events.count("threads_busy") == is_queued
    sdk.go.set()
    await async_until(lambda: thread_jobs.prepare_has_threads(("order", "pay")), expected=False)


async def test_a_queue_is_reported_once_before_any_call_times_out(sdk, thread, events, monkeypatch):
    monkeypatch.setattr(thread_jobs, "QUEUED_S_MIN", 0.01)
    monkeypatch.setattr(SlowSdk, "call_ms_max", 60_000)
    sdk.__init__()
    calls = sdk.calls_on(thread)
    calls.start(work(Kind.PREPARE, "burst"))
    await async_until(lambda: (calls.reports(), calls.queues_for_threads)[1])
    calls.reports()
    sdk.go.set()
    await async_until(lambda: sdk.answers)
    assert events == ["threads_busy"]
