"""The order and the times of a service's calls under a rate limit, in virtual time."""

from __future__ import annotations

import asyncio
import json
from collections import Counter
from collections.abc import Callable
from email.message import Message
from types import SimpleNamespace

import httpx2
import pytest
from pydantic import BaseModel

from raytx import Call, DefiniteError, HttpService, RateLimit, RateLimited, Service
from raytx.actors.runtime.providers.async_calls import AsyncCalls, CallsOnSameLoop
from raytx.actors.runtime.providers.call_errors import Delay, requested_delay
from raytx.actors.runtime.providers.call_queues import CallQueues, Claim, Group, Slots
from raytx.actors.runtime.providers.provider import Provider, rate_limit_of
from raytx.actors.runtime.steps.work import Handled, Work
from raytx.actors.runtime.under_test.virtual_time_loop import VirtualTimeLoop
from raytx.admin.health.diagnosis import advise
from raytx.admin.health.observation import Observed
from raytx.definitions.definition import encode_plain
from raytx.definitions.settings import BreakerPolicy
from raytx.rpc.http_connections import HttpAnswer, UnknownEffectError
from raytx.wire.messages import Command, Kind
from raytx.wire.statuses import ActorStatus, NoRateLimit

EMPTY = encode_plain({})


class Blank(BaseModel): ...


class Metered(Service):
    """Records its calls, and rejects those for which `rejects(step, time)` is true."""

    name = "metered"

    def __init__(self, rejects: Callable[[str, float], bool] = lambda *_: False) -> None:
        self.rejects = rejects
        self.served = {}
        self.rejected = 0
        super().__init__()

    async def prepare_pay(self, call: Call, request: Blank) -> Blank:
        now_s = asyncio.get_running_loop().time()
        if self.rejects(call.step, now_s):
            self.rejected += 1
            await asyncio.sleep(0.02)
            raise RateLimited
        self.served[call.step] = now_s
        return request

    async def commit_pay(self, call: Call, request: Blank, result: Blank) -> None:
        await self.prepare_pay(call, request)

    async def rollback_pay(self, call: Call, request: Blank, result: Blank | None) -> None:
        await self.prepare_pay(call, request)


def serve(service: Service, kinds: list[Kind], limit: RateLimit | None, for_s: int = 100) -> dict:
    """Send one message of each kind, retry failures at once, and return the final report."""

    async def run() -> dict:
        def retry(failures: list[Handled]) -> None:
            for failure in failures:
                calls.start(failure.work)

        provider = Provider(service.name, BreakerPolicy())
        crashes = []
        options = {"thread": CallsOnSameLoop(), "provider": provider, "rate_limit": limit}
        calls = AsyncCalls(service.name, service.bound, len, retry, crashes.append, **options)
        for number, kind in enumerate(kinds):
            command = Command(
                f"t{number}", str(number), kind, attempt=1, epoch=1, operation="pay", request=EMPTY
            )
            calls.start(Work(command, "shard-0", result=EMPTY))
        await asyncio.sleep(for_s)
        assert crashes == []
        assert provider.report() == {}
        return calls.rate_report()

    with asyncio.Runner(loop_factory=VirtualTimeLoop) as runner:
        return runner.run(run())


def test_commits_and_rollbacks_overtake_more_prepares_than_there_are_slots() -> None:
    service = Metered()
    serve(service, [*[Kind.PREPARE] * 300, Kind.COMMIT, Kind.ROLLBACK], RateLimit(20))
    assert list(map(int, service.served)) == [0, 300, 301, *range(1, 300)]
    assert 15 < max(service.served.values()) < 16


def test_a_service_without_a_limit_has_no_limiter() -> None:
    service = Metered()
    assert serve(service, [Kind.PREPARE] * 50, None) == NoRateLimit()
    assert list(service.served.values()) == [0] * 50


def test_the_end_of_a_pause_does_not_release_every_call_at_once() -> None:
    per_second = Counter()

    def is_third(_step: str, now_s: float) -> bool:
        per_second[int(now_s)] += 1
        return per_second[int(now_s)] > 2

    service = Metered(is_third)
    serve(service, [Kind.PREPARE] * 60, None)
    assert len(service.served) == 60
    assert service.rejected <= 60 + 30


def test_a_commit_that_is_always_rejected_does_not_starve_the_others() -> None:
    service = Metered(lambda step, _: step == "0")
    serve(service, [Kind.COMMIT, *[Kind.PREPARE] * 9], RateLimit(5), for_s=10)
    assert len(service.served) == 9


def test_status_names_the_limit_and_the_waiting_calls() -> None:
    report = serve(Metered(), [Kind.PREPARE] * 30, RateLimit(1), for_s=10)
    actor = ActorStatus(name="service-cards", role="cards", state="serving", rate_limit=report)
    (advice,) = advise(Observed(actors=[actor]))
    assert advice.what == "cards has 20 calls waiting for a rate limit of 1 per second"


def test_an_http_service_keeps_to_its_limit_and_to_a_pause() -> None:
    def answer(request: httpx2.Request) -> httpx2.Response:
        times_s.append(asyncio.get_running_loop().time())
        if len(times_s) == 2:
            return httpx2.Response(429, headers={"Retry-After": "7"})
        return httpx2.Response(200, json={"key": json.loads(request.content)["key"]})

    times_s = []
    options = {"operations": ["pay"], "transport": httpx2.MockTransport(answer)}
    service = HttpService("cards", "http://127.0.0.1", **options, rate_limit=RateLimit(1))
    serve(service, [Kind.PREPARE] * 3, rate_limit_of(service))
    assert times_s == pytest.approx([0, 1.05, 8.05, 9.1], abs=0.02)
    with pytest.raises(DefiniteError, match="rate_limit"):
        HttpService("cards", "http://127.0.0.1", **options, rate_limit=1)


def test_a_subclass_with_its_own_constructor_gets_the_default_pause() -> None:
    class Throttled(RateLimited):
        def __init__(self, account: str) -> None:
            self.account = account

    assert requested_delay(Throttled("ann")) == Delay(1_000, True, True, is_for_all=True)


def error_with(**attributes: object) -> Exception:
    error = RuntimeError()
    for name, value in attributes.items():
        setattr(error, name, value)
    return error


def test_the_delay_is_found_wherever_http_clients_keep_it() -> None:
    headers = {"retry-after": "7"}
    message = Message()
    message["Retry-After"] = "Sun, 06 Nov 1994 08:49:37 GMT"
    message["Date"] = "Sun, 06 Nov 1994 08:49:30 GMT"
    for error in (
        RateLimited(retry_after_ms=7_000.0),
        UnknownEffectError("", HttpAnswer(429, headers, b"")),
        error_with(response=SimpleNamespace(status_code=429, headers=headers)),
        error_with(status=403, headers=headers),
        error_with(code=429, headers=message),
    ):
        for raised in (error, error_with(__cause__=error), ExceptionGroup("", [KeyError(), error])):
            assert requested_delay(raised) == Delay(
                ms=7_000,
                is_rejection=True,
                is_rate_limit=True,
                is_for_all=isinstance(error, RateLimited),
            )


@pytest.mark.parametrize(
    ("status", "headers", "delay"),
    [
        (429, {}, (1_000, True, True)),
        (429, {"Retry-After": "-5"}, (1_000, True, True)),
        (429, {"Retry-After": "9" * 400}, (3_600_000, True, True)),
        (429, {"Idempotent-Replayed": "true"}, (0, False, False)),
        (503, {"Retry-After": "2"}, (2_000, True, False)),
        (202, {"Retry-After": "2"}, (2_000, False, False)),
        (503, {}, (0, False, False)),
        (403, {}, (0, False, False)),
    ],
)
def test_no_status_alone_asks_for_a_pause_of_all_calls(status, headers, delay) -> None:
    assert requested_delay(error_with(status=status, headers=headers)) == (*delay, False)


@pytest.mark.parametrize("wrong", [-1, "20", None, float("nan")])
def test_wrong_numbers_are_refused_by_name(wrong) -> None:
    with pytest.raises(DefiniteError, match="calls_per_s"):
        RateLimit(wrong)
    with pytest.raises(ValueError, match="retry_after_ms"):
        RateLimited(wrong)


def test_one_cancelled_call_does_not_reorder_the_queue() -> None:
    permits = CallQueues(RateLimit(calls_per_s=1), Slots(100))
    started = []

    async def call(number: int) -> None:
        await permits.take(Claim(Group.AWAITED))
        started.append(number)

    async def run() -> None:
        tasks = [asyncio.create_task(call(number)) for number in range(7)]
        await asyncio.sleep(2.5)
        tasks[3].cancel()
        await asyncio.wait(tasks)

    with asyncio.Runner(loop_factory=VirtualTimeLoop) as runner:
        runner.run(run())
    assert started == [0, 1, 2, 4, 5, 6]
