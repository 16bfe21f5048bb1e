import asyncio

import msgspec
import pytest

from raytx.client.validation import UncheckedInput, ValidationQueue
from raytx.errors import unreachable_error
from raytx.rpc.transport import CALL_S_MAX
from raytx.wire.messages import SubmitRequest
from raytx.wire.raw_inputs import ValidatedInput
from unit.waiting import async_until, in_virtual_time


class Shard:
    def __init__(self, name, answers_after_s):
        self.name = name
        self.answers_after_s = answers_after_s
        self.calls = 0

    async def call(self, payload):
        self.calls += 1
        await asyncio.sleep(min(self.answers_after_s, CALL_S_MAX))
        if self.answers_after_s > CALL_S_MAX:
            raise unreachable_error("it did not answer in time")
        inputs = msgspec.msgpack.decode(payload)
        return msgspec.msgpack.encode([ValidatedInput(self.name) for _ in inputs])


async def validated(shards):
    """Return the encoded input of one submit, and the seconds that it has waited."""
    loop = asyncio.get_running_loop()
    began_s = loop.time()
    released = loop.create_future()
    queue = ValidationQueue(
        loop,
        lambda turn: shards[turn % len(shards)],
        lambda ready: ready and released.set_result(ready),
        None,
        lambda: True,
    )
    queue.expect(1, UncheckedInput("buy", {}))
    queue.add([SubmitRequest(1, "key", "buy", b"", 0)])
    (request,) = await released
    return request.input, loop.time() - began_s


@in_virtual_time
async def test_a_frozen_shard_does_not_hold_up_the_submits_for_the_others():
    answer, waited_s = await validated([Shard(b"frozen", 600), Shard(b"well", 0)])
    assert answer == b"well"
    assert waited_s < 2
    await async_until(lambda: len(asyncio.all_tasks()), 1)


@pytest.mark.parametrize("calls", [[1], [1, 1], [1, 1, 0]])
@in_virtual_time
async def test_a_slow_validation_occupies_at_most_two_shards(calls):
    shards = [Shard(str(index).encode(), 4) for index in range(len(calls))]
    assert (await validated(shards))[0] == b"0"
    assert [shard.calls for shard in shards] == calls
