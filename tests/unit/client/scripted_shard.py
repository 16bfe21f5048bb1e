"""A shard whose answers a test chooses."""

from __future__ import annotations

import asyncio
from collections.abc import Callable

import msgspec

from raytx.errors import ErrorCode, IndefiniteError
from raytx.wire.messages import (
    SCHEMA_VERSION,
    ClientBundle,
    OutcomeBundle,
    OutcomeMessage,
    OutcomeStatus,
    SubmitRequest,
)


class Shard:
    """Answers every submit with the result of `answer`; None for no answer."""

    def __init__(self, answer: Callable[[SubmitRequest], OutcomeMessage | None]) -> None:
        self.answer = answer
        self.full_ms: dict[str, int] = {}
        self.submits: list[SubmitRequest] = []
        self.gone = asyncio.Event()
        # Whether pending calls fail with a broken connection.
        self.breaks = False

    async def call(self, payload: bytes) -> bytes:
        bundle = msgspec.msgpack.decode(payload, type=ClientBundle)
        self.submits += bundle.submits
        answers = [
            answer for submit in bundle.submits if (answer := self.answer(submit)) is not None
        ]
        if not answers:
            await self.gone.wait()
            if self.breaks:
                raise IndefiniteError(ErrorCode.UNREACHABLE, "the connection broke")
        return msgspec.msgpack.encode(OutcomeBundle(SCHEMA_VERSION, answers, self.full_ms))


def full(retry_after_ms: int = 60_000) -> Callable[[SubmitRequest], OutcomeMessage]:
    return lambda submit: OutcomeMessage(
        submit.number,
        transaction="",
        status=OutcomeStatus.REJECTED,
        results=[],
        code="E_OVERLOADED",
        message="full",
        retry_after_ms=retry_after_ms,
    )


def committed(submit: SubmitRequest) -> OutcomeMessage:
    return OutcomeMessage(submit.number, "t", OutcomeStatus.COMMITTED)


def silent(_: SubmitRequest) -> None:
    return None
