"""A failed call no longer counts as in flight, even while it probes for the server."""

from __future__ import annotations

import asyncio
from typing import override

from raytx.errors import IndefiniteError
from raytx.rpc import bundling


class Scripted(bundling.Channel):
    """Acts as both port and channel; the test answers each call with a session name."""

    key = str

    def __init__(self):
        self.calls = asyncio.Queue()

    async def call(self, payload):
        answer = asyncio.get_running_loop().create_future()
        self.calls.put_nowait((payload, answer))
        return await answer

    @override
    def encode(self, operations):
        return "".join(operations)

    @override
    def decode(self, answer):
        return answer, [], 0

    @override
    def deliver(self, results): ...

    @override
    def settles(self, result, operation):
        return True

    @override
    def size(self, operation):
        return 1


async def test_the_operations_of_a_failed_call_go_to_a_successor_that_answers_the_probe(
    monkeypatch,
):
    monkeypatch.setattr(bundling, "PROBE_S", 0)
    server = Scripted()
    client = bundling.BundlingClient(server, server)
    client.send(["a", "b"])
    _, first = await server.calls.get()
    first.set_exception(IndefiniteError("E_UNREACHABLE", "lost"))
    (probed, probe) = await server.calls.get()
    (resent, again) = await server.calls.get()
    assert probed == "a"
    assert resent == "ab"
    again.set_result("predecessor")
    while client._session_id != "predecessor":
        await asyncio.sleep(0)
    probe.set_result("successor")
    assert (await server.calls.get())[0] == "b"
    await client.close()
