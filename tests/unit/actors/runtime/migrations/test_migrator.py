"""A service that is refused because its kind has changed keeps its state unmigrated."""

from __future__ import annotations

import asyncio
from contextlib import closing

import pytest

from conformance.engines import SqliteEngine
from raytx.actors.runtime.migrations.migrator import Migrator
from raytx.actors.runtime.rounds.round_runner import run_round
from raytx.actors.runtime.service_kinds import runner_of
from raytx.actors.runtime.steps.ledger import Retention
from raytx.actors.runtime.steps.work import Work
from raytx.actors.runtime.stored_state.store import Store
from raytx.storage.tables import STATE_MIGRATIONS
from raytx.storage.writer_thread import Writer
from unit.actors.scripted_services import NOW_MS, Stack, Vault, prepare


def add_suffix(key, value):
    return {f"{key}!": value}


@pytest.mark.parametrize(("before", "after", "execution"), [(Vault, Stack, 1), (Stack, Vault, 0)])
async def test_an_open_step_of_the_other_kind_prevents_the_migration(before, after, execution):
    loop = asyncio.get_running_loop()
    old = before()
    new = after()
    new.state_migrations = [add_suffix]
    failure = loop.create_future()
    writer = Writer("shelf", lambda error: loop.call_soon_threadsafe(failure.set_result, error))
    with closing(SqliteEngine()) as engine, closing(Store(engine.open_service())) as store:
        step = Work(prepare(1, "put a 1", execution=execution), "shard")
        run_round(runner_of(old, old.bound, store), store, [step], Retention(), NOW_MS)
        with closing(writer):
            migrator = Migrator(new, store, writer, None, lambda _: None)
            migrating = asyncio.create_task(migrator.migrate([add_suffix], NOW_MS))
            await asyncio.wait([migrating, failure], return_when=asyncio.FIRST_COMPLETED)
            migrating.cancel()
        assert store.tables.meta(STATE_MIGRATIONS) is None
    assert "is still open from when it was a" in str(failure.result())
