"""Shared by the tests of `query_sender.py` in tests/unit and tests/system."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterator
from types import SimpleNamespace
from typing import Any

import msgspec
import pytest

from raytx.client import client as client_module
from raytx.client.client import Client
from raytx.client.connection import Connection
from raytx.definitions.definition import encode_plain
from raytx.definitions.settings import Settings
from raytx.deploy.connection.ray_share import RayShare
from raytx.errors import ErrorCode, IndefiniteError
from raytx.wire.messages import (
    SCHEMA_VERSION,
    QueryBundle,
    QueryReply,
    QueryReplyBundle,
    QueryRequest,
)


class Payment:
    """Fails a given number of times, then answers every query with the result of `answer`."""

    def __init__(self) -> None:
        self.calls: list[list[QueryRequest]] = []
        self.failures = 0
        self.answer: Callable[[QueryRequest], QueryReply] = self.balance
        self.open = asyncio.Event()
        self.open.set()

    def balance(self, query: QueryRequest) -> QueryReply:
        return QueryReply(query.number, encode_plain({"of": query.query}))

    async def call(self, payload: bytes) -> bytes:
        await self.open.wait()
        queries = msgspec.msgpack.decode(payload, type=QueryBundle).queries
        if self.failures:
            self.failures -= 1
            raise IndefiniteError(ErrorCode.UNREACHABLE, "payment restarts")
        self.calls.append(queries)
        replies = [self.answer(query) for query in queries]
        return msgspec.msgpack.encode(QueryReplyBundle(SCHEMA_VERSION, replies))


@pytest.fixture
def payment() -> Payment:
    return Payment()


@pytest.fixture
def client(payment: Payment, monkeypatch: pytest.MonkeyPatch) -> Iterator[Client]:
    monkeypatch.setattr(
        client_module,
        "open_connection",
        lambda _: Connection(1, lambda _: payment, service_port=lambda _: payment),
    )
    deployment: Any = SimpleNamespace(
        settings=Settings(),
        record=SimpleNamespace(services=["payment", "shipping"]),
        detach=lambda: None,
        ray=RayShare(),
        for_child_process=lambda: deployment,
    )
    with Client(deployment) as made:
        yield made
