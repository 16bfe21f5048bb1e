"""An ASGI app's own tasks, after its request has run out of time."""

import asyncio

import pytest

from polling import WAIT_S
from raytx_web.envelope import Request
from raytx_web.inner_requests import Budget, OverdueError, call_asgi


def test_a_task_that_awaits_the_disconnect_is_cancelled_with_its_request():
    """Django leaves such a task behind, and would log an error if it got the disconnect later."""
    listeners = []

    async def app(_scope, receive, _send):
        await receive()
        listeners.append(asyncio.ensure_future(receive()))
        await asyncio.wait(listeners)

    async def is_cancelled():
        outer = {"path": "/_raytx/", "headers": []}
        with pytest.raises(OverdueError):
            await call_asgi(app, outer, Request("GET", "/", headers=[], body=b""), Budget(100, 10))
        await asyncio.wait(listeners, timeout=WAIT_S)
        return listeners[0].cancelled()

    assert asyncio.run(is_cancelled())


def test_a_request_is_overdue_even_if_the_timer_fires_early(monkeypatch):
    """uvloop rounds to milliseconds. A mere 500 would let the request's threads commit."""
    timeout = asyncio.timeout
    request = Request("GET", "/", headers=[], body=b"")
    monkeypatch.setattr(asyncio, "timeout", lambda _: timeout(0))
    outer = {"path": "/_raytx/", "headers": []}
    with pytest.raises(OverdueError):
        asyncio.run(call_asgi(lambda *_: asyncio.sleep(60), outer, request, Budget(100, 60_000)))
