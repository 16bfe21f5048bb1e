"""After a crash anywhere in a purge, a database is in its state before or after the purge."""

from __future__ import annotations

import itertools
from collections.abc import Callable

import pytest

from chaos.disk_story import HOUR_MS, NOW, Lives, State, Story, states_of, with_frequent_checkpoints
from raytx.actors.runtime.steps.ledger import Retention
from raytx.actors.runtime.stored_state.store import Store
from raytx.orchestrator.transaction_log.reader import LogReader
from raytx.orchestrator.transaction_log.store import LogStore
from raytx.storage.sqlite.readers import SqliteLogSnapshot
from raytx.storage.sqlite.tables import SqliteLogTables
from raytx.testing.disk.simulated_disk import SimulatedDisk
from raytx.wire.ids import make_id
from raytx.wire.log_messages import AppendRequest, EpochRecord, TakeRequest
from raytx.wire.records import Decision, Ended
from unit.orchestrator.transaction_log.log_bench import begun, decided
from unit.storage.disk_bench import LOG, RESERVED, TEMPLATE, VAULT, ended, open_store, put

TRANSACTIONS = 12
LATER_MS = NOW + 100 * HOUR_MS


def open_late(disk: SimulatedDisk) -> LogStore:
    """Open the log with a clock so late that the watermark can rise as far as possible."""
    clock = itertools.count(0, 1_000 * HOUR_MS).__next__
    return LogStore(
        SqliteLogTables(LOG, "run", files=disk.files, reserved_bytes=RESERVED),
        "run",
        2 * HOUR_MS,
        clock=clock,
    )


def fill_log(store: LogStore) -> None:
    store.take(
        TakeRequest(
            schema=1, shard=0, incarnation="first", partitions=[7], pid=1, deployment_run="run"
        ),
        NOW,
    )
    records = []
    for number in range(1, TRANSACTIONS + 1):
        txn = make_id(NOW, 7, 1, number)
        records += [begun(txn, f"key {txn}"), decided(txn, Decision.COMMIT, ""), Ended(txn, NOW)]
    store.append(
        [
            AppendRequest(
                schema=1,
                shard=0,
                incarnation="first",
                sequence=1,
                records=[EpochRecord(1, record) for record in records],
            )
        ],
        NOW,
    )


def purge_rows(store: Store) -> None:
    store.begin()
    store.retain(Retention(LATER_MS))
    store.write({}, {}, {}, {})
    store.commit({}, {})


def log_is_sound(disk: SimulatedDisk) -> list[str]:
    reader = LogReader(SqliteLogSnapshot(LOG, disk.files))
    try:
        return reader.verify()
    finally:
        reader.close()


STORIES = {
    "log": Story(
        LOG,
        lambda disk: with_frequent_checkpoints(open_late(disk)),
        [fill_log, *[lambda store: store.purge(LATER_MS, 5)] * 4],
        log_is_sound,
    ),
    "service": Story(
        VAULT,
        lambda disk: with_frequent_checkpoints(open_store(disk)),
        [
            lambda store: put(store, [ended(number) for number in range(1, TRANSACTIONS + 1)], {}),
            purge_rows,
        ],
        lambda _: [],
    ),
}
FORGETS = {"log": "transactions", "service": "ledger"}


@pytest.mark.parametrize("power", [True, False], ids=["power loss", "kill"])
@pytest.mark.parametrize("kind", list(STORIES))
def test_a_crash_during_compaction_leaves_the_old_or_the_new_data(
    kind: str, power: bool, occurred: Callable[..., None]
) -> None:
    story = STORIES[kind]
    states = states_of(STORIES[kind])
    counts = [len(state[FORGETS[kind]]) for state in states]
    assert counts[1] == TRANSACTIONS
    # A complete purge leaves nothing to delete.
    assert counts[-1] == 0
    deaths = 0
    while dies(story, states, deaths, power=power):
        deaths += 1
    assert deaths > 5
    occurred("crash_during_compaction")


def dies(story: Story, states: list[State], point: int, *, power: bool) -> bool:
    """Crash at one point of the purge, counted from 0; returns whether there was such a point."""
    disk = TEMPLATE.fork(point)
    lives = Lives(story, states, disk)
    left = point

    def die(_path: str, _operation: str) -> None:
        nonlocal left
        # The purge has begun.
        if lives.done >= 1:
            left -= 1
            if left == -1:
                disk.power_loss() if power else disk.process_kill(story.path)

    disk.on_point = die
    lives.run()
    return left < 0
