"""A client on its server's loop sends at once, and still notices when the server ends."""

import asyncio
from operator import attrgetter
from typing import NamedTuple, override

from raytx.errors import IndefiniteError
from raytx.rpc.bundling import DEFER_S, BundlingServer, Channel
from raytx.rpc.shortcuts import ShortcutClient
from unit.waiting import async_until, in_virtual_time


class Job(NamedTuple):
    key: str


class JobChannel(Channel):
    """Passes objects instead of bytes. A job whose key begins with "finish" may be deferred."""

    key = attrgetter("key")

    def __init__(self):
        self.delivered = []

    @override
    def encode(self, operations):
        return operations

    @override
    def decode(self, answer):
        return *answer, 0

    @override
    def deliver(self, results):
        self.delivered.append([result.key for result in results])

    @override
    def settles(self, _result, _operation):
        return True

    @override
    def size(self, _operation):
        return 0

    @override
    def finishes(self, operation):
        return operation.key.startswith("finish")


class LocalServer:
    """Serves as both the port and the shortcut, and records the way that each job has taken."""

    def __init__(self):
        self.server = BundlingServer()
        self.ways = []
        self.ended = asyncio.Event()

    async def call(self, jobs):
        self.ways += [("call", job.key) for job in jobs]
        server = self.server
        collecting = asyncio.ensure_future(server.collect("peer", empty=not jobs))
        ending = asyncio.ensure_future(self.ended.wait())
        try:
            await asyncio.wait([collecting, ending], return_when=asyncio.FIRST_COMPLETED)
            if not collecting.done():
                raise IndefiniteError("E_UNREACHABLE", "ended")
            return server.session_id("peer"), collecting.result()
        finally:
            collecting.cancel()
            ending.cancel()

    def is_open(self, session_id):
        return self.server.has_session(session_id)

    def send(self, jobs, receive):
        self.ways += [("shortcut", job.key) for job in jobs]
        session_id = self.server.session_id("peer")
        self.server.push_to("peer", lambda results: receive((session_id, results)))

    def answer(self, *keys):
        for key in keys:
            self.server.put("peer", [Job(key)])

    def restart(self):
        self.ended.set()
        self.ended = asyncio.Event()
        self.server = BundlingServer()


async def in_session():
    server = LocalServer()
    channel = JobChannel()
    client = ShortcutClient(server, channel, server)
    client.send([Job("first")])
    await async_until(lambda: server.server.session_id("peer"))
    server.answer("first")
    await async_until(lambda: not client.outstanding)
    assert server.ways == [("call", "first")]
    server.ways.clear()
    channel.delivered.clear()
    return server, channel, client


@in_virtual_time
async def test_jobs_do_not_wait_for_each_other_and_their_results_share_a_message():
    server, channel, client = await in_session()
    client.send([Job("a")])
    client.send([Job("b")])
    assert server.ways == [("shortcut", "a"), ("shortcut", "b")]
    server.answer("a", "b")
    await async_until(lambda: not client.outstanding)
    assert channel.delivered == [["a", "b"]]
    await client.close()


@in_virtual_time
async def test_a_job_that_nobody_waits_for_is_still_deferred():
    server, _, client = await in_session()
    client.send([Job("finish")])
    assert server.ways == []
    await asyncio.sleep(2 * DEFER_S)
    assert server.ways == [("shortcut", "finish")]
    await client.close()


@in_virtual_time
async def test_a_job_is_sent_again_if_its_server_ends():
    server, channel, client = await in_session()
    client.send([Job("a")])
    await asyncio.sleep(1)
    server.restart()
    await async_until(lambda: ("call", "a") in server.ways and server.server.session_id("peer"))
    server.answer("a")
    await async_until(lambda: not client.outstanding)
    assert channel.delivered == [["a"]]
    await client.close()


@in_virtual_time
async def test_a_new_server_gets_an_ordinary_call_first():
    server, _, client = await in_session()
    server.restart()
    client.send([Job("a")])
    await async_until(lambda: server.ways)
    assert server.ways == [("call", "a")]
    await client.close()
