"""A service's external calls on a virtual clock, with a provider that the test scripts."""

from __future__ import annotations

import asyncio
from collections import defaultdict
from collections.abc import Awaitable, Callable

from msgspec.structs import replace
from pydantic import BaseModel

from raytx import Call, NotYet, RateLimit, Service
from raytx.actors.runtime.providers.async_calls import AsyncCalls, CallsOnSameLoop
from raytx.actors.runtime.providers.provider import Provider
from raytx.actors.runtime.steps.work import Handled, Work
from raytx.actors.runtime.under_test.virtual_time_loop import VirtualTimeLoop
from raytx.definitions.definition import encode_plain
from raytx.definitions.settings import BreakerPolicy
from raytx.wire.messages import Command, Kind

EMPTY = encode_plain({})
SLOTS = 8


class Void(BaseModel): ...


class HttpStatusError(Exception):
    def __init__(self, status_code: int = 429, retry_after_s: int = 8) -> None:
        self.status_code = status_code
        self.headers = {"Retry-After": str(retry_after_s)}


class Desk(Service):
    """Runs `behave(step, number of its call)` for every call, and retries failures at once."""

    name = "desk"

    def __init__(self, behave: Callable[[str, int], Awaitable], limit: RateLimit | None = None):
        super().__init__()
        self.behave = behave
        self.loop = VirtualTimeLoop()
        self.began_s: dict[str, list[float]] = defaultdict(list)
        self.answers: dict[str, Work] = {}
        self.crashes: list[BaseException] = []
        provider = Provider(self.name, BreakerPolicy())
        options = {"thread": CallsOnSameLoop(), "provider": provider, "rate_limit": limit}
        ports = self.note_answers, self.retry, self.crashes.append
        self.calls = AsyncCalls(self.name, self.bound, *ports, **options, at_once_max=SLOTS)

    async def prepare_pay(self, call: Call, request: Void) -> Void | NotYet:
        self.began_s[call.step].append(self.loop.time())
        return await self.behave(call.step, len(self.began_s[call.step])) or request

    async def commit_pay(self, call: Call, request: Void, result: Void) -> None:
        await self.prepare_pay(call, request)

    async def rollback_pay(self, call: Call, request: Void, result: Void | None) -> None:
        await self.prepare_pay(call, request)

    async def perform_mail(self, call: Call, request: Void) -> None:
        await self.prepare_pay(call, request)

    def note_answers(self, works: list[Work]) -> None:
        self.answers.update({work.command.step: work for work in works})

    def retry(self, failures: list[Handled]) -> None:
        for failure in failures:
            self.calls.start(replace(failure.work, is_only=False))

    def send(self, step: str, at_s: float, kind: Kind = Kind.PREPARE, **more: object) -> None:
        operation = "mail" if kind is Kind.PERFORM else "pay"
        is_late = bool(more.pop("is_late_rollback", False))
        command = Command(
            step, step, kind, attempt=1, epoch=1, operation=operation, request=EMPTY, **more
        )
        work = Work(command, "shard", result=EMPTY if kind is Kind.COMMIT else None, is_only=True)
        self.loop.call_at(at_s, self.calls.start, replace(work, is_late_rollback=is_late))

    def run(self, for_s: float) -> None:
        with asyncio.Runner(loop_factory=lambda: self.loop) as runner:
            runner.run(asyncio.sleep(for_s))
        assert self.crashes == []


def taking(seconds: float, error: Exception | None = None):
    """Return calls that take this long, and raise the error if their step is called `busy`."""

    async def behave(step: str, _number: int) -> None:
        await asyncio.sleep(seconds)
        if error is not None and step.startswith("busy"):
            raise error.with_traceback(None)

    return behave
