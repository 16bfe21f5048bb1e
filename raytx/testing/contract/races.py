"""Finds a read and a write without a lock, by running two examples at once on a real database.

One example pauses between a read and a write, while the other runs and commits. If both commit, the
tables must end up as they do in one of the two serial orders. Every series of such pairs runs in a
new scratch database, with real commits.
"""

from __future__ import annotations

import asyncio
import re
import sys
import time
from collections.abc import Callable, Collection, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing, contextmanager
from dataclasses import replace
from functools import partial
from itertools import product
from queue import SimpleQueue
from threading import Event
from typing import Any, Final

from raytx.actors.runtime.databases.lanes.lane import Shared
from raytx.actors.runtime.databases.protocol.core import DatabaseCore
from raytx.actors.runtime.under_test.blocked_connections import blocked_in_process
from raytx.editions.hazards import Hazard
from raytx.lending.app_errors import whole_stack
from raytx.lending.concurrency.greenlets import await_only, in_greenlet
from raytx.lending.escapes import WRITE
from raytx.lending.watched_threads import WATCHED
from raytx.orchestrator.app_code.user_code import app_line
from raytx.orchestrator.application.app import App, rules_of
from raytx.orchestrator.definitions.saga import decode_plain
from raytx.orchestrator.wire.messages import Command, Kind, Reply, Status
from raytx.testing.budget import has_time_for
from raytx.testing.contract.clean_run import CleanRun
from raytx.testing.contract.flows import Path
from raytx.testing.contract.harness import Setup
from raytx.testing.contract.reruns import Rerun
from raytx.testing.contract.suspicions import Suspicion
from raytx.testing.databases.database_harness import DatabaseHarness, Scratch
from raytx.testing.databases.joined_steps import JoinedSteps
from raytx.testing.databases.lane_harness import LaneHarness
from raytx.testing.databases.table_contents import Contents, differing_columns

PAUSES_MAX = 4
LOCK_TIMEOUT_MS = 100
# A pause ends by itself after this time, because the rival may wait for a lock in Python.
PAUSE_S_MAX = 10
# The tickets and transactions of the example that pauses are numbered from here.
_SECOND: Final = 0x100_000
_READ: Final = re.compile(r"\bfrom\b", re.IGNORECASE)
_LOCKS: Final = re.compile(r"\bfor\s+(?:no\s+key\s+)?update\b", re.IGNORECASE)
# One transaction that runs alone, or a rival and the transaction that pauses for it.
_Turn = tuple[Path, ...]


def check_races(
    app: App, name: str, database: DatabaseHarness, opening: Sequence[Path], paths: Sequence[Path]
) -> Iterator[Suspicion]:
    """Try the pairs twice, shifted by one example, so that one pair meets the last of a stock."""
    if not any(map(is_unlocked_read, database.statements)):
        return
    for shift in (0, 1):
        turns = [*((path,) for path in opening), *_paired(paths, shift)]
        races = _Races(app, name, database, turns)
        for pause in range(1, min(races.pauses, PAUSES_MAX) + 1):
            if shift and pause > 1 and not has_time_for(name, "some pairs of concurrent examples"):
                return
            if found := races.check(pause):
                yield found
                return


def is_unlocked_read(statement: str) -> bool:
    return bool(_READ.search(statement)) and not (
        WRITE.search(statement) or _LOCKS.search(statement)
    )


def _paired(paths: Sequence[Path], shift: int) -> Iterator[_Turn]:
    """Pair each run of a flow with the later one whose input is most similar."""
    for flow in dict.fromkeys(path.begun.saga for path in paths):
        waiting = [path for path in paths if path.begun.saga == flow]
        yield from ((path,) for path in waiting[:shift])
        del waiting[:shift]
        while len(waiting) > 1:
            first = waiting.pop(0)
            shared = [len(_values_of(first) & _values_of(other)) for other in waiting]
            yield first, waiting.pop(shared.index(max(shared)))
        # An example surely shares its rows with itself.
        yield from ((path, path) for path in waiting)


def _values_of(path: Path) -> set[str]:
    def leaves(value: Any, name: object) -> Iterator[str]:
        if isinstance(value, dict):
            yield from (leaf for key, item in value.items() for leaf in leaves(item, key))
        elif isinstance(value, list | tuple):
            yield from (leaf for item in value for leaf in leaves(item, name))
        else:
            yield repr((name, value))

    return set(leaves(decode_plain(path.begun.input), ""))


class _Races:
    """A series of turns. `pauses` is the most places at which one of its flows can pause."""

    def __init__(self, app: App, name: str, database: DatabaseHarness, turns: list[_Turn]) -> None:
        self._app, self._name, self._database, self._turns = app, name, database, turns
        self.pauses, self._generated = 0, set[str]()
        self._serial, self._serial_s = self._run_serially(), time.monotonic()

    def check(self, pause: int) -> Suspicion | None:
        raced, places = self._run_at_once(pause)
        expected, swapped = self._serial, set[int]()
        if not any(places) or self._first_difference(raced, expected) is None:
            return None
        self._find_generated()
        while (turn := self._first_difference(raced, expected)) is not None and places[turn]:
            if turn in swapped:
                columns = differing_columns(raced[turn], expected[turn], self._generated)
                text = (
                    f"this read takes no lock, and two runs of {self._turns[turn][0].begun.saga} "
                    f"at once leave values in {', '.join(sorted(columns))} that neither serial "
                    "order gives: read with FOR UPDATE, change the row in one statement, or set "
                    'transaction_isolation = "SERIALIZABLE"'
                )
                return Suspicion(self._name, Hazard.UNLOCKED_READ, places[turn], text)
            swapped.add(turn)
            expected = self._run_serially(swapped)
        return None

    def _first_difference(self, one: list[Contents], other: list[Contents]) -> int | None:
        found = map(partial(differing_columns, ignored=self._generated), one, other)
        return next((turn for turn, columns in enumerate(found) if columns), None)

    def _find_generated(self) -> None:
        """Find the columns with times, random values or sequence numbers, by running again."""
        time.sleep(max(self._serial_s + 1 - time.monotonic(), 0))
        again = self._run_serially(skips_numbers=True)
        self._generated.update(*map(differing_columns, self._serial, again))

    def _run_serially(
        self, swapped: Collection[int] = (), *, skips_numbers: bool = False
    ) -> list[Contents]:
        contents = []
        with racers(self._app, self._name, self._database) as (read, racer, _):
            for number, turn in enumerate(self._turns):
                order = reversed(turn) if number in swapped else turn
                for path, keep in product(order, (False, True) if skips_numbers else (True,)):
                    racer.repeat(path, keep=keep)
                    self.pauses = max(self.pauses, racer.pauses)
                contents.append(read())
        return contents

    def _run_at_once(self, pause: int) -> tuple[list[Contents], list[str]]:
        """Also return the line of each turn's read, or "" if that turn had to run serially."""
        contents, places, protected = [], [], set[str]()
        with racers(self._app, self._name, self._database) as (read, rival, racer):
            for turn in self._turns:
                flow, left = turn[0].begun.saga, list(turn)
                if len(turn) > 1 and flow not in protected:
                    left = left[racer.race(turn[1], pause, partial(rival.repeat, turn[0])) :]
                    if rival.is_blocked or racer.has_outwaited:
                        protected.add(flow)
                # raytx, too, runs a flow again after a conflict.
                for path in left:
                    rival.repeat(path)
                contents.append(read())
                places.append("" if left else racer.place)
        return contents, places


@contextmanager
def racers(
    app: App, name: str, database: DatabaseHarness
) -> Iterator[tuple[Callable[[], Contents], Racer, Racer]]:
    """Yield a function that reads a new scratch database, and two connections to that database."""
    with ExitStack() as stack:
        scratch = stack.enter_context(database.new_scratch())
        stack.enter_context(scratch.confining())
        vars(scratch.settings)["lock_timeout_ms"] = LOCK_TIMEOUT_MS
        one, other = (
            stack.enter_context(closing(Racer(app, name, scratch, first))) for first in (1, _SECOND)
        )
        yield scratch.reader().read, one, other


class Racer(LaneHarness):
    """Runs flows on a database. Its handlers have a thread, in which they can pause.

    Attributes:
        pauses: how often the latest flow has written after a read without a lock.
        place: the app's line of the read before the latest pause.
        is_blocked: whether a step of the latest flow has waited for a lock in vain.
        has_outwaited: whether the latest flow's pause has ended before its rival.
    """

    def __init__(self, app: App, name: str, scratch: Scratch, first: int) -> None:
        service: Any = app.by_service[name]
        self._scratch, self._thread = scratch, ThreadPoolExecutor(1)
        # It gets an event to set at the end of each pause, and None at the end of each job.
        self._news = SimpleQueue[Event | None]()
        self._meanwhile: Callable[[], None] = lambda: None
        self._pause, self._has_failed = 0, False
        self.pauses, self.place, self.is_blocked, self._read = 0, "", False, ""
        self.has_outwaited = False
        joined = JoinedSteps(service.bound)
        operations = {
            operation: replace(bound, run=partial(self._observed, bound.run))
            for operation, bound in joined.operations.items()
        }
        shared = Shared(scratch.settings, scratch.name, operations, rules_of(app, name))
        super().__init__(service, shared, DatabaseCore(name, 1, first, 0), joined)
        self.rerun = Rerun(app, name, CleanRun(app, Setup(0), {name: self}, {}, first))

    def repeat(self, path: Path, *, keep: bool = True) -> bool:
        self.pauses, self._read, self.is_blocked, self.has_outwaited = 0, "", False, False
        return self.rerun.repeat(path, keep=keep) is not None

    def race(self, path: Path, pause: int, run_rival: Callable[[], bool]) -> int:
        """Return how many have committed. This flow commits only if its rival has done so."""
        commits = []

        def meanwhile() -> None:
            commits.append(run_rival())
            self.rerun.may_commit = all(commits) and not self._has_failed

        self._pause, self._meanwhile, self._has_failed = pause, meanwhile, False
        return self.repeat(path, keep=False) + sum(commits)

    def close(self) -> None:
        self._thread.submit(super().close)
        self._thread.shutdown()

    def _send(self, command: Command) -> Reply:
        reply = super()._send(command)
        if command.kind is Kind.PREPARE and not (reply.status is Status.YES or reply.has_locks):
            self.rerun.may_commit, self._has_failed = False, True
            self.is_blocked = "lock" in reply.message.lower() and "timeout" in reply.message.lower()
        return reply

    def _do(self, lane: int, job: Any) -> Any:
        running = self._thread.submit(super()._do, lane, job)
        running.add_done_callback(lambda _: self._news.put(None))
        while paused := self._news.get():
            try:
                self._meanwhile()
            finally:
                paused.set()
        return running.result()

    def _observed(self, handler: Any, db: Any, request: Any) -> Any:
        loan = WATCHED.get()
        assert loan is not None
        # The handler's `on_commit` callbacks would use real systems.
        loan.callbacks = []
        with ExitStack() as self._blocking, self._scratch.observing(loan, self._before):
            self._blocking.enter_context(blocked_in_process())
            return handler(db, request)

    def _before(self, statement: str) -> None:
        if is_unlocked_read(statement):
            self._read = app_line(whole_stack()) or f" ({statement})"
        elif self._read and WRITE.search(statement):
            read, self._read, self.pauses = self._read, "", self.pauses + 1
            if self.pauses == self._pause:
                # The rival may have to open its connection.
                self._blocking.close()
                self.place = read
                self._news.put(paused := Event())
                self.has_outwaited = not _wait(paused)
                self._blocking.enter_context(blocked_in_process())


def _wait(paused: Event) -> bool:
    """An `async def` handler shares its event loop with the rival, and so must not block it."""
    if not ("greenlet" in sys.modules and in_greenlet()):
        return paused.wait(PAUSE_S_MAX)
    until_s = time.monotonic() + PAUSE_S_MAX
    while not paused.is_set() and time.monotonic() < until_s:
        await_only(asyncio.sleep(0.005))
    return paused.is_set()
