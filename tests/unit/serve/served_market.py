"""A simulated market for the HTTP API, and requests for it."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator

import pytest

from unit.client.market import Market, open_market

PLACE = "/v1/flows/place/transactions"
TRANSFER = "/v1/flows/transfer/transactions"
BY_KEY = "/v1/transactions/events/approval?key=k"
BALANCE = "/v1/services/north/queries/balance"
YES = {"isApproved": True}
KEY = {"Idempotency-Key": "k"}


@pytest.fixture
async def market() -> AsyncIterator[Market]:
    async def pass_time() -> None:
        while True:
            found.run(5)
            await asyncio.sleep(0)

    with open_market() as found:
        clock = asyncio.create_task(pass_time())
        yield found
        clock.cancel()
