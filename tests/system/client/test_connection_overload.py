"""Under far too many submits, memory stays bounded and refusals are typed and cheap."""

from __future__ import annotations

import tracemalloc

from pydantic import BaseModel

from raytx.client.connection import Connection
from raytx.definitions.definition import Step, encode_plain
from raytx.definitions.saga import Saga
from raytx.errors import OverloadedError
from raytx.orchestrator.core.coordinator import Coordinator
from raytx.orchestrator.core.effects import ReplyTo
from raytx.wire.messages import OutcomeStatus, SubmitRequest

FLOOD = 50_000
OPEN_MAX = 4_096
CHUNK = 1_000
GROWTH_BYTES_MAX = 32 * 2**20


class Input(BaseModel):
    text: str


SAGA = Saga(
    name="s",
    input=Input,
    steps=[Step(name="a", service="x", request=lambda _: {}, compensation="undo")],
)
INPUT = encode_plain({"text": "x" * 1_000})


class Silent:
    async def call(self, payload: bytes) -> bytes:
        import asyncio  # noqa: PLC0415 - the connection's loop, not this one's

        await asyncio.Event().wait()
        return b""


def test_a_client_limits_its_pending_submits(occurred) -> None:
    connection = Connection(1, lambda _: Silent(), waiting_max=OPEN_MAX)
    tracemalloc.start()
    refused = 0
    for number in range(FLOOD):
        refusal = connection.refusal(f"k{number}", "s")
        if refusal is None:
            connection.request(
                f"k{number}",
                lambda n, k=number: SubmitRequest(n, f"k{k}", "s", INPUT, duration_ms=0),
                lambda handle: handle,
            )
        else:
            assert isinstance(refusal, OverloadedError)
            assert refusal.retry_after_ms > 0
            refused += 1
    grown, _ = tracemalloc.get_traced_memory()
    tracemalloc.stop()
    connection.close()
    assert refused == FLOOD - OPEN_MAX
    assert grown < GROWTH_BYTES_MAX
    occurred("overload")


def test_a_shard_refuses_submits_beyond_its_limit_without_a_record_or_command(occurred) -> None:
    core = Coordinator({("s", 1): SAGA}, open_max=OPEN_MAX)
    core.take_partitions(dict.fromkeys(range(256), 1), [], 0)
    refused = 0
    logged = 0
    for first in range(0, FLOOD, CHUNK):
        requests = [
            (ReplyTo("c", n), SubmitRequest(n, f"k{n}", "s", INPUT, duration_ms=0))
            for n in range(first, first + CHUNK)
        ]
        effects = core.submit(requests, 1_000)
        for lookup in effects.lookups:
            answered = core.loaded(lookup, None, 1_000)
            assert answered.records == []
            assert answered.commands == {}
            ((_, outcome),) = answered.outcomes
            assert outcome.status == OutcomeStatus.REJECTED
            assert outcome.code == "E_OVERLOADED"
            assert outcome.retry_after_ms > 0
            refused += 1
        logged += len(effects.records)
        assert core.open_count <= OPEN_MAX
    assert core.open_count + refused == FLOOD
    assert logged == core.open_count
    occurred("overload")
