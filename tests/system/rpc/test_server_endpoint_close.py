"""An endpoint that closes leaves no socket open, not even one that it has only just accepted."""

from __future__ import annotations

import asyncio
import socket

import pytest

from raytx.rpc.framing import ADDRESSES
from raytx.rpc.server import Endpoint, this_host


@pytest.mark.parametrize("iterations", range(5))
async def test_a_connection_that_arrives_during_close_is_closed(iterations, monkeypatch):
    accepted = []
    accept = socket.socket.accept

    def remember(listener):
        found = accept(listener)
        accepted.append(found[0])
        return found

    monkeypatch.setattr(socket.socket, "accept", remember)
    endpoint = Endpoint({})
    address = ADDRESSES.decode(await endpoint.address(this_host()))
    with socket.socket(socket.AF_UNIX) as client:
        client.connect(address.path)
        for _ in range(iterations):
            await asyncio.sleep(0)
        await endpoint.close()
    assert [one for one in accepted if one.fileno() >= 0] == []


async def test_a_closed_endpoint_does_not_begin_to_listen() -> None:
    endpoint = Endpoint({})
    await endpoint.close()
    address = ADDRESSES.decode(await endpoint.address(this_host()))
    await endpoint.close()
    assert address.path == ""
