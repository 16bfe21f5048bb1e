"""Checks that a locking step waits only for a reason that docs/explanation/isolation.md gives.

The check never asks the lock table who holds a key. It learns from the replies which transactions
are running or waiting, and from the handlers which keys they use. Where it is unsure, it assumes
that a transaction holds more, so it can miss a needless wait but does not invent one. It takes the
amounts of holds as given, because the serial replay checks them.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Iterable, Iterator, Mapping
from dataclasses import dataclass
from enum import StrEnum
from math import inf

from raytx.actors.runtime.handler_state.quantities import AMOUNT_MAX
from raytx.actors.runtime.handler_state.state import decode_value
from raytx.actors.runtime.steps import locks
from raytx.actors.runtime.steps.work import Work
from raytx.wire.ids import begin_order
from raytx.wire.messages import ALL_EXECUTIONS, Caution, Command, Kind, Reply, Status
from raytx.wire.step_names import StepKind
from simulation.engine.observers.footprints import Footprint

Committed = Callable[[str], bytes | None]
# For each quantity, the amount that each flow holds.
HeldAmounts = Mapping[str, Mapping[str, int]]


class NeedlessWait(StrEnum):
    """Why a step should not have waited."""

    NO_CONFLICT = "no running transaction conflicts with it"
    COULD_FOLLOW = "it could run on the pending writes of its own shard's older transactions"
    CANNOT_FIT = "its take cannot fit, whatever the running transactions do"
    FITS = "its takes and adds fit, whatever the running transactions do"


@dataclass(slots=True)
class _Running:
    """A transaction that may hold or claim locks."""

    execution: int = 0
    # The shard process in whose chains it can take part; "" if there is none.
    chain: str = ""
    has_waited: bool = False
    has_restarted: bool = False
    has_undone: bool = False
    # Whether any transaction may have left since this one arrived.
    may_be_overdue: bool = False


class WaitCheck:
    """Follows the rounds of one serializable service.

    Args:
        footprints: by transaction. They outlive the service's process, as its stored votes do.
        voted: the execution of each transaction whose votes the service has recovered.
        holders: the flows whose holds it has recovered.
    """

    def __init__(
        self, footprints: dict[str, Footprint], voted: dict[str, int], holders: Iterable[str]
    ) -> None:
        self._footprints = footprints
        self._running = {txn: _Running(execution) for txn, execution in voted.items()}
        self._waiting: dict[str, None] = {}
        # Whether the current round may have made a transaction leave.
        self._may_have_freed = False
        for txn in (*voted, *holders):
            footprints.setdefault(txn, Footprint(is_unbounded=True))

    def footprint(self, transaction: str) -> Footprint:
        if transaction not in self._footprints:
            self._footprints[transaction] = Footprint()
        return self._footprints[transaction]

    def arrived(self, command: Command) -> None:
        txn = command.transaction
        self._may_have_freed |= txn in self._running or command.kind is not Kind.PREPARE
        self.footprint(txn).is_strict |= command.locks.caution is Caution.STRICT
        if command.locks.held:
            self._waiting.pop(txn, None)

    def ran(
        self, command: Command, takes: Counter[str], adds: Counter[str], committed: Committed
    ) -> None:
        """Note the amounts that one run of a handler has tried to take and to add."""
        own = self.footprint(command.transaction)
        own.runs[command.step] += 1
        for key in (*takes, *adds):
            own.quantities.add(key)
            own.takes |= Counter({(command.step, key): takes[key]})
            own.adds |= Counter({(command.step, key): adds[key]})
            value = _quantity(committed, key)
            if value is None or max(own.taken(key), own.added(key)) > AMOUNT_MAX:
                own.writes.add(key)

    def replied(self, work: Work, reply: Reply) -> None:
        command = work.command
        txn = work.command.transaction
        self._waiting.pop(txn, None)
        # The locks of an earlier execution stay until a rollback names that execution.
        running = self._running.get(txn)
        if (
            running
            and running.execution == command.locks.held
            and reply.status is not Status.FENCED
        ):
            self._release(txn, command.locks.held)
        if command.kind is Kind.PREPARE and reply.ticket:
            self._prepared(work, reply)
        elif command.kind in (Kind.COMMIT, Kind.ROLLBACK) and reply.status is Status.ACK:
            is_final = command.kind is Kind.COMMIT or not 0 < command.execution < ALL_EXECUTIONS
            self._release(txn, ALL_EXECUTIONS if is_final else command.execution)

    def needless(
        self, committed: Committed, held: HeldAmounts
    ) -> Iterator[tuple[str, NeedlessWait]]:
        """End a round, and yield each transaction that it has left waiting without a reason."""
        for running in self._running.values():
            running.may_be_overdue |= self._may_have_freed
        self._may_have_freed = False
        for txn in self._waiting:
            if why := self._judge(txn, committed, held):
                yield txn, why

    def _prepared(self, work: Work, reply: Reply) -> None:
        command = work.command
        chain = "" if work.command.locks.caution else work.peer
        running = self._running.setdefault(command.transaction, _Running(chain=chain))
        running.execution = max(running.execution, command.execution)
        running.has_restarted |= command.locks.restarts > 0
        running.has_undone |= command.step_kind is StepKind.UNDO
        if running.chain != chain:
            running.chain = ""
        if reply.status is Status.WORKING:
            running.has_waited = True
            if reply.lock is not None:
                self._waiting[command.transaction] = None

    def _release(self, transaction: str, execution: int) -> None:
        if transaction in self._running and self._running[transaction].execution <= execution:
            del self._running[transaction]

    def _judge(self, waiter: str, committed: Committed, held: HeldAmounts) -> NeedlessWait | None:
        own = self._footprints[waiter]
        why = NeedlessWait.NO_CONFLICT
        contested = set()
        for txn in self._running.keys() - {waiter}:
            other = self._footprints[txn]
            if own.sees(other.quantities) or other.sees(own.quantities):
                return None
            if own.excludes(other) or other.excludes(own):
                if not self._may_follow(waiter, txn):
                    return None
                why = NeedlessWait.COULD_FOLLOW
            contested |= own.quantities & other.quantities
        verdicts = [
            self._judge_quantity(waiter, key, _quantity(committed, key), held.get(key, {}))
            for key in sorted(contested)
        ]
        return next(iter(verdicts), why) if all(verdicts) else None

    def _may_follow(self, waiter: str, holder: str) -> bool:
        own = self._running[waiter]
        other = self._running[holder]
        # Reruns shorten the chains that a step may join, and two of them can go unseen.
        has_rerun = any(count > 1 for count in self._footprints[waiter].runs.values())
        has_room = len(self._running) <= locks.CHAIN_MAX // 16
        return (
            has_room
            and own.chain != ""
            and own.chain == other.chain
            and begin_order(holder) < begin_order(waiter)
            and not (other.has_waited or own.has_restarted or has_rerun)
        )

    def _judge_quantity(
        self, waiter: str, key: str, value: int | None, held: Mapping[str, int]
    ) -> NeedlessWait | None:
        users = {
            txn: self._footprints[txn]
            for txn in self._running
            if key in self._footprints[txn].quantities
        }
        own = users.pop(waiter)
        if value is None or (
            own.added(key) and any(key in footprint.refusals for footprint in users.values())
        ):
            return None
        overdue = [
            footprint
            for txn, footprint in users.items()
            if self._running[txn].has_waited and self._running[txn].may_be_overdue
        ]
        high = value - sum(held.values()) + held.get(waiter, 0)
        high += sum(footprint.added(key) for footprint in users.values())
        high += sum(held.get(txn, 0) for txn in users if self._running[txn].has_undone)
        needs = [amount + floor for name, amount, floor in own.asks if name == key]
        if not own.added(key) and min(needs, default=high) > high:
            return (
                None
                if any(footprint.added(key) for footprint in overdue)
                else NeedlessWait.CANNOT_FIT
            )
        # Another waiter has reserved nothing yet.
        takers = {
            txn: footprint for txn, footprint in users.items() if txn not in self._waiting
        } | {waiter: own}
        low = value - sum(
            {**held, **{txn: footprint.taken(key) for txn, footprint in takers.items()}}.values()
        )
        floors = (
            floor
            for footprint in takers.values()
            for name, _, floor in footprint.asks
            if name == key
        )
        return NeedlessWait.FITS if not overdue and low >= max(floors, default=-inf) else None


def _quantity(committed: Committed, key: str) -> int | None:
    stored = committed(key)
    value = 0 if stored is None else decode_value(stored)
    return value if type(value) is int else None
