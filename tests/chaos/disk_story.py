"""Run a script of commits over a real store on a simulated disk, through any number of crashes.

A process that dies in step k must leave the store as it was after step k - 1 or after step k, and
that state must survive all later faults. A run without faults gives the expected state after each
step.
"""

from __future__ import annotations

import itertools
import random
import sqlite3
from typing import TYPE_CHECKING, Any, NamedTuple

from raytx.actors.runtime.steps.ledger import Retention
from raytx.errors import DefiniteError
from raytx.orchestrator.transaction_log.reader import LogReader
from raytx.storage.sqlite.readers import SqliteLogSnapshot
from raytx.testing.disk.simulated_disk import Crashed
from raytx.wire.ids import make_id
from raytx.wire.log_messages import AppendRequest, EpochRecord, TakeRequest
from raytx.wire.records import Ended, Parked, Record
from unit.orchestrator.transaction_log.log_bench import ABORT, COMMIT, NOW, begun, decided
from unit.storage.disk_bench import (
    LOG,
    RESERVED,
    TEMPLATE,
    VAULT,
    ended,
    held,
    open_log,
    open_store,
    put,
    read_store,
)

if TYPE_CHECKING:
    from collections.abc import Callable
    from pathlib import Path

    from raytx.actors.runtime.stored_state.store import Store
    from raytx.orchestrator.transaction_log.store import LogStore
    from raytx.testing.disk.simulated_disk import SimulatedDisk

HOUR_MS = 3_600_000
LIVES_MAX = 60
FOLD_PAGES = 25
# These values depend on how often the store was opened, and not on the script.
_OWN_META = ("epoch", "opens", "run", "sequence")
_TABLES = "SELECT name FROM sqlite_master WHERE lower(type) = 'table' ORDER BY name"

State = dict[str, list[tuple[Any, ...]]]


class LostError(AssertionError):
    """Something acknowledged is lost, changed or stored twice."""


class Story(NamedTuple):
    """A script over one store.

    Attributes:
        path: the path of the database.
        open: opens the store on a disk.
        steps: functions that take the store and make at most one commit each.
        check: returns any other problems with the store on a disk.
    """

    path: Path
    open: Callable[[SimulatedDisk], Any]
    steps: list[Callable[[Any], object]]
    check: Callable[[SimulatedDisk], list[str]]


def log_story(seed: int, steps: int, reserved: int = RESERVED) -> Story:
    """A script that begins, decides, parks and ends transactions, takes partitions and purges."""
    draw = random.Random(f"log story {seed}")
    counter = itertools.count(1)
    sequence = itertools.count(1)
    undecided: list[str] = []
    unended: list[str] = []
    script: list[Callable[[LogStore], object]] = [
        lambda store: store.take(
            TakeRequest(
                schema=1, shard=0, incarnation="first", partitions=[7], pid=1, deployment_run="run"
            ),
            NOW,
        )
    ]

    def group(now_ms: int) -> list[Record]:
        records: list[Record] = []
        for _ in range(draw.randrange(1, 4)):
            txn = make_id(now_ms, 7, 1, next(counter))
            records.append(begun(txn, f"key {txn}"))
            undecided.append(txn)
        for txn in [txn for txn in undecided if draw.random() < 0.5]:
            undecided.remove(txn)
            unended.append(txn)
            records.append(decided(txn, draw.choice((COMMIT, ABORT)), "E_X"))
        for txn in [txn for txn in unended if draw.random() < 0.5]:
            unended.remove(txn)
            records.extend(
                [Ended(txn, now_ms)]
                if draw.random() < 0.8
                else [
                    Parked(txn, "pay", "E_X", "no", now_ms),
                    Parked(txn, "pay", code="", message="", at_ms=now_ms),
                    Ended(txn, now_ms),
                ]
            )
        return records

    for number in range(1, steps):
        now_ms = NOW + number * HOUR_MS
        if draw.random() < 0.15:
            script.append(lambda store, now_ms=now_ms: store.purge(now_ms, 5))  # type: ignore[misc]
        elif draw.random() < 0.1:
            script.append(lambda store, number=number: store.register_store("vault", "u", number))  # type: ignore[misc]
        else:
            request = AppendRequest(
                schema=1,
                shard=0,
                incarnation="first",
                sequence=next(sequence),
                records=[EpochRecord(1, record) for record in group(now_ms)],
            )
            script.append(
                lambda store, request=request, now_ms=now_ms: store.append([request], now_ms)  # type: ignore[misc]
            )
    return Story(
        LOG,
        lambda disk: with_frequent_checkpoints(open_log(disk, 2 * HOUR_MS, reserved)),
        script,
        _verify_log,
    )


def store_story(seed: int, steps: int, reserved: int = RESERVED) -> Story:
    """Steps are prepared, committed and rolled back; epochs rise, old rows are purged."""
    draw = random.Random(f"store story {seed}")
    counter = itertools.count(1)
    open_holds: list[int] = []

    def round_of(number: int) -> Callable[[Store], object]:
        new = [next(counter) for _ in range(draw.randrange(1, 4))]
        finished = [held_before for held_before in open_holds if draw.random() < 0.4]
        for held_before in finished:
            open_holds.remove(held_before)
        open_holds.extend(new)
        rows = [*(held(one) for one in new), *(ended(one) for one in finished)]
        values: dict[str, bytes | None] = {
            f"stock {draw.randrange(6)}": draw.choice(
                (None, bytes([number % 256]) * draw.randrange(1, 3_000))
            )
        }
        return lambda store: put(store, rows, values)

    script: list[Callable[[Store], object]] = []
    for number in range(steps):
        if draw.random() < 0.15:
            watermark_ms = NOW + number
            script.append(lambda store, watermark_ms=watermark_ms: _purge(store, watermark_ms))  # type: ignore[misc]
        else:
            script.append(round_of(number))
    return Story(
        VAULT,
        lambda disk: with_frequent_checkpoints(open_store(disk, reserved)),
        script,
        _verify_store,
    )


def states_of(story: Story) -> list[State]:
    """The store's state before the first step and after each one, in a run without faults."""
    disk = TEMPLATE.fork("calm")
    store = story.open(disk)
    states = [state_of(store)]
    for step in story.steps:
        step(store)
        states.append(state_of(store))
    assert sum(before != after for before, after in itertools.pairwise(states)) > len(states) / 2
    return states


def with_frequent_checkpoints(store: Any) -> Any:
    """Make a checkpoint due every few commits, so that faults occur in checkpoints too."""
    _database(store).wal.limit(FOLD_PAGES)
    return store


def _database(store: Any) -> Any:
    return store.tables.database


def state_of(store: Any) -> State:
    """All rows by table, in lower case: SQLite ignores the case of a table's name."""
    database = _database(store)
    found: State = {}
    for (table,) in database.connection.execute(_TABLES).fetchall():
        rows = sorted(database.connection.execute(f"SELECT * FROM {table}").fetchall(), key=repr)
        name = table.lower()
        found[name] = [row for row in rows if name != "meta" or row[0] not in _OWN_META]
    return found


class Lives:
    """Processes that work through a script, one after another, on a disk that may fail.

    Args:
        story: the script.
        states: the expected state after each step; see `states_of`.
        disk: the caller sets its faults and its `on_point`.
    """

    def __init__(self, story: Story, states: list[State], disk: SimulatedDisk) -> None:
        self.story = story
        self.states = states
        self.disk = disk
        # The number of steps that are known to be durable.
        self.done = 0
        self.lives = 0
        self.after_step: Callable[[], object] = lambda: None

    def run(self) -> None:
        """Run the script to its end, through any number of crashes; then lose power and check.

        Raises:
            LostError: something acknowledged was not found.
        """
        while self.done < len(self.story.steps):
            self._live()
        self.disk.on_point = None
        self.disk.heal()
        self.disk.power_loss()
        self._live()
        problems = self.story.check(self.disk)
        if problems:
            raise LostError(f"{self.disk!r}: {problems[0]}")

    def _live(self) -> None:
        self.lives += 1
        if self.lives > LIVES_MAX:
            raise LostError(f"{self.disk!r}: nothing gets done any more after step {self.done}")
        store = None
        under_way = self.done
        try:
            store = self.story.open(self.disk)
            self.done = self._found(state_of(store), self.done)
            for step in self.story.steps[self.done :]:
                under_way = self.done + 1
                step(store)
                self.done += 1
                self.after_step()
            store.close()
        except Crashed:
            self._may_be(under_way)
        except DefiniteError as error:
            raise LostError(f"{self.disk!r}: refused after step {self.done}: {error}") from error
        except sqlite3.Error, OSError:
            self.disk.process_kill(self.story.path)
            # The disk has room again for the next process.
            self.disk.capacity = None
            self._may_be(under_way)

    def _may_be(self, under_way: int) -> None:
        self._reach = max(self._reach, under_way)

    _reach = 0

    def _found(self, state: State, done: int) -> int:
        """Infer from the store's state how many steps it has completed."""
        for steps in range(max(self._reach, done), done - 1, -1):
            if state == self.states[steps]:
                return steps
        raise LostError(
            f"{self.disk!r}: after {done} acknowledged steps the store is found as "
            f"{self._nearest(state)}"
        )

    def _nearest(self, state: State) -> str:
        earlier = [steps for steps, known in enumerate(self.states) if known == state]
        if earlier:
            return f"after step {earlier[-1]}"
        tables = [
            table for table, rows in state.items() if rows != self.states[self.done].get(table)
        ]
        return f"no state it ever had; other than expected: {', '.join(tables)}"


def _purge(store: Store, watermark_ms: int) -> None:
    store.begin()
    store.retain(Retention(watermark_ms))
    store.write({}, {}, {}, {})
    store.commit({}, {})


def _verify_log(disk: SimulatedDisk) -> list[str]:
    reader = LogReader(SqliteLogSnapshot(LOG, disk.files))
    try:
        return reader.verify()
    finally:
        reader.close()


def _verify_store(disk: SimulatedDisk) -> list[str]:
    reader = read_store(disk)
    try:
        return reader.audit().violations
    finally:
        reader.close()
