"""A service process that keeps running alongside its successor and can still reach its provider."""

from __future__ import annotations

import asyncio
from contextlib import closing

import pytest

from polling import async_until
from raytx.storage.engines import place_at
from raytx.storage.tables import SupersededError
from unit.actors.runtime.actor_rig import OneLoop, P, message, purse, rig_of  # noqa: F401 - a fixture

pytestmark = pytest.mark.gate_on_postgres


@pytest.mark.parametrize("operation", ["lend", "slow"])
async def test_a_superseded_service_does_not_send_its_queued_external_calls(
    # This fixture comes first so that it is undone after the actor closes. The real `end` would
    # exit the process.
    monkeypatch,
    rig_of,  # noqa: F811 - the fixture
    postgres_url,
    operation,
):
    """The successor may already have sent the final rollback for those calls."""
    ends = []
    monkeypatch.setattr(OneLoop, "end", lambda _, error: ends.append(error))
    rig = rig_of(postgres_url, outside_calls_max=1)
    sent = asyncio.create_task(rig.exchange(*(message(P, n, operation=operation) for n in (1, 2))))
    await async_until(lambda: purse.asked)
    with closing(place_at(postgres_url).open_service("purse", "run")):
        purse.gate.set()
        await async_until(lambda: ends)
    sent.cancel()
    assert isinstance(ends[0], SupersededError)
    assert purse.asked == 1


async def test_the_current_owner_sends_its_queued_external_calls(rig_of, postgres_url):  # noqa: F811 - the fixture
    rig = rig_of(postgres_url, outside_calls_max=1)
    sent = asyncio.create_task(rig.exchange(*(message(P, n, operation="lend") for n in range(3))))
    await async_until(lambda: purse.asked)
    purse.gate.set()
    await async_until(lambda: purse.asked == 3)
    assert await sent
