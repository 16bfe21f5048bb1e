"""With more calls than the concurrency limit, the backlog drains without wasted calls."""

from __future__ import annotations

import asyncio

import pytest
from pydantic import BaseModel

from raytx.actors.runtime.providers.async_calls import AsyncCalls, CallsOnSameLoop
from raytx.actors.runtime.providers.provider import Provider
from raytx.actors.runtime.steps.work import Work
from raytx.actors.runtime.under_test.virtual_time_loop import VirtualTimeLoop
from raytx.actors.service import Call, Service
from raytx.definitions.definition import encode_plain
from raytx.definitions.settings import BreakerPolicy
from raytx.wire.messages import Command, Kind

STEPS = 200
AT_ONCE = 4


class Nothing(BaseModel):
    pass


class Slow(Service):
    """Each call takes a second; `began_s` has the times of the calls by step."""

    name = "slow"
    call_ms_max = 2_500

    def __init__(self) -> None:
        super().__init__()
        self.began_s: dict[str, list[float]] = {}

    async def prepare_hold(self, call: Call, request: Nothing) -> Nothing:
        self.began_s.setdefault(call.reference, []).append(asyncio.get_running_loop().time())
        return await asyncio.sleep(1, request)

    async def commit_hold(self, call: Call, request: Nothing, result: Nothing) -> None:
        await self.prepare_hold(call, request)

    async def rollback_hold(self, call: Call, request: Nothing, result: Nothing | None) -> None:
        await self.prepare_hold(call, request)


def drain(kind: Kind, result: bytes | None) -> list[list[float]]:
    """Start all steps at once, require that none fails, and return their calls' start times."""
    service = Slow()
    answered = []
    failed = []

    async def run() -> None:
        calls = AsyncCalls(
            "slow",
            service.bound,
            answered.extend,
            failed.extend,
            failed.append,
            thread=CallsOnSameLoop(),
            provider=Provider("slow", BreakerPolicy()),
            at_once_max=AT_ONCE,
        )
        for number in range(STEPS):
            command = Command(
                f"t{number}",
                "step",
                kind,
                attempt=1,
                epoch=1,
                operation="hold",
                request=encode_plain({}),
            )
            calls.start(Work(command, "shard", result=result))
        await asyncio.gather(*calls._running.values())

    with asyncio.Runner(loop_factory=VirtualTimeLoop) as runner:
        runner.run(run())
    assert len(answered) == STEPS
    assert len(failed) == 0
    return list(service.began_s.values())


@pytest.mark.parametrize("kind", [Kind.PREPARE, Kind.COMMIT, Kind.ROLLBACK])
def test_time_in_the_queue_does_not_count_towards_the_call_timeout(kind: Kind) -> None:
    began_s = drain(kind, None if kind is Kind.PREPARE else encode_plain({}))
    assert sum(map(len, began_s)) == STEPS


def test_an_unknown_effect_is_undone_again_only_if_the_first_undo_began_too_early() -> None:
    began_s = drain(Kind.ROLLBACK, None)
    # Only the calls that began after 0, 1 and 2 s are undone twice. They get half of the slots,
    # because this process has not sent their prepares.
    assert sum(map(len, began_s)) == STEPS + 3 * AT_ONCE // 2
    assert min(times[-1] for times in began_s) >= began_s[0][0] + Slow.call_ms_max / 1_000
