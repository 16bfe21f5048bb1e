"""Lets the handlers of a `Subflow` send a client's requests to the shards."""

import asyncio
from collections.abc import Callable, Coroutine, Sequence
from contextvars import ContextVar
from itertools import count
from operator import attrgetter
from typing import Any, Final

import msgspec

from raytx.actors.runtime.handler_state.cache import LruCache
from raytx.actors.runtime.providers.async_calls import CallsOnSameLoop
from raytx.orchestrator.rpc.batching import BatchingClient, Channel
from raytx.orchestrator.rpc.transport import MakePort, shard_actor
from raytx.orchestrator.wire.ids import partition_of_key
from raytx.orchestrator.wire.messages import (
    SCHEMA_VERSION,
    CancelRequest,
    ClientBatch,
    LookupRequest,
    OutcomeBatch,
    OutcomeMessage,
    SubmitRequest,
)
from raytx.orchestrator.wire.records import encode
from raytx.orchestrator.wire.subflows import SUBFLOW_PREFIX

ChildRequest = SubmitRequest | CancelRequest | LookupRequest
SHARD_CALLS: Final[ContextVar["ShardCalls"]] = ContextVar("shard_calls")
PAUSES_MAX: Final = 65_536
_OUTCOMES: Final = msgspec.msgpack.Decoder(OutcomeBatch)


class ShardCalls(CallsOnSameLoop, Channel[ChildRequest, OutcomeMessage]):
    """Runs handlers on the actor's own loop, where they find this object in `SHARD_CALLS`.

    Attributes:
        began_s: the loop time at which the try with this key began, from which its pause counts. A
            restart forgets the pauses, because it may have brought a fix.
    """

    key = attrgetter("number")

    def __init__(self, incarnation: str, shards: int, make_port: MakePort) -> None:
        super().__init__()
        self.began_s: LruCache[str, float] = LruCache(PAUSES_MAX)
        ports = (make_port(shard_actor(index), "exchange") for index in range(shards))
        self._name = SUBFLOW_PREFIX + incarnation
        self._numbers = count(1)
        self._shards = [BatchingClient(port, self) for port in ports]
        self._answers: dict[int, asyncio.Future[OutcomeMessage]] = {}

    async def run(self, call: Callable[[], Coroutine[Any, Any, Any]]) -> Any:
        SHARD_CALLS.set(self)
        return await call()

    async def ask(self, request: ChildRequest) -> OutcomeMessage:
        """Send a request under a new number, and wait for its answer."""
        number = next(self._numbers)
        shard = self._shards[partition_of_key(request.key) % len(self._shards)]
        self._answers[number] = asyncio.get_running_loop().create_future()
        shard.send([msgspec.structs.replace(request, number=number)])
        try:
            return await self._answers[number]
        finally:
            del self._answers[number]
            shard.forget(number)

    def encode(self, operations: list[ChildRequest]) -> bytes:
        submits = [request for request in operations if isinstance(request, SubmitRequest)]
        cancels = [request for request in operations if isinstance(request, CancelRequest)]
        lookups = [request for request in operations if isinstance(request, LookupRequest)]
        return encode(ClientBatch(SCHEMA_VERSION, self._name, submits, cancels, lookups))

    def decode(self, answer: bytes) -> tuple[str, list[OutcomeMessage], int]:
        batch = _OUTCOMES.decode(answer)
        return batch.conversation, batch.outcomes, batch.sent

    def deliver(self, results: Sequence[OutcomeMessage]) -> None:
        for outcome in results:
            if (answer := self._answers.get(outcome.number)) and not answer.done():
                answer.set_result(outcome)

    def settles(self, _result: OutcomeMessage, _operation: ChildRequest, /) -> bool:
        return True

    def size(self, operation: ChildRequest) -> int:
        return len(operation.input) if isinstance(operation, SubmitRequest) else 0
