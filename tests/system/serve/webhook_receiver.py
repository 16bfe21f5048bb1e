"""A server that receives webhooks."""

from __future__ import annotations

import asyncio
import json

import pytest
from aiohttp import web

from polling import WAIT_S

SECRET = "whsec_MfKQ9r8GKYqrTwjUPD8ILPZIo2LaLaSw"


class Receiver:
    """A webhook receiver that responds with the given statuses, and then with 204."""

    def __init__(self):
        self.url = ""
        self.got = []
        self.statuses = []
        self.transports = set()
        self.headers = {"Location": "/elsewhere"}
        # Requests to /outcomes/slow wait for this event.
        self.released = asyncio.Event()

    async def answer(self, request):
        self.transports.add(request.transport)
        body = await request.read()
        if request.path.endswith("/slow"):
            await self.released.wait()
        self.got.append((request.path, dict(request.headers), body))
        status = self.statuses.pop(0) if self.statuses else 204
        return web.Response(status=status, headers=self.headers)

    def transactions(self):
        return [json.loads(body)["data"]["transaction"] for _, _, body in self.got]

    async def wait_for(self, count):
        async with asyncio.timeout(WAIT_S):
            while len(self.got) < count:
                await asyncio.sleep(0.002)


@pytest.fixture
async def receiver():
    found = Receiver()
    application = web.Application()
    application.router.add_route("*", "/{path:.*}", found.answer)
    runner = web.AppRunner(application)
    await runner.setup()
    site = web.TCPSite(runner, "127.0.0.1", 0)
    await site.start()
    found.url = f"http://127.0.0.1:{runner.addresses[0][1]}/outcomes"
    yield found
    found.released.set()
    await runner.cleanup()
