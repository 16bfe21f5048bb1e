"""Decides whether a step that has met another flow's hold is refused, or waits.

A service refuses every such step with E_HELD, because it cannot know what the holder is doing. The
shard *keeps* that vote back until it has a `Ruling`, or knows that the step must wait. A waiting
transaction is suspended, and joins the queue of its key. It then has nothing but its own holds, so
a deadlock that includes it consists only of waits for holds, which every shard can follow.

Nothing here is logged. After a crash, the steps run again and meet the same holds.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable
from dataclasses import dataclass, field
from heapq import heappop, heappush
from itertools import count

from msgspec.structs import replace

from raytx.orchestrator.core.commit.delivery import Delivery
from raytx.orchestrator.core.commit.inquiries import is_asleep
from raytx.orchestrator.core.effects import CoreCall
from raytx.orchestrator.core.locks.holders import Holders
from raytx.orchestrator.core.locks.locking_steps import Executions, execution_of
from raytx.orchestrator.core.state.hold_waits import (
    HoldWait,
    Ruling,
    WaitLimits,
    lock_of,
    victim_of,
)
from raytx.orchestrator.core.state.open_transactions import OpenTransactions
from raytx.orchestrator.core.state.step_progress import NEVER_MS, StepProgress
from raytx.orchestrator.core.state.transaction import Transaction
from raytx.orchestrator.errors import ErrorCode
from raytx.orchestrator.wire.ids import PARTITIONS, begin_order
from raytx.orchestrator.wire.messages import Holder, HolderWait, LockWait, Reply
from raytx.orchestrator.wire.records import StoredTransaction

# The holders are looked at this often: frequently after a refusal, and then less and less.
WATCH_MS_MIN, WATCH_MS_MAX = 10, 100
# A waiter runs again after this time, and then at doubling intervals, in case it needs other keys.
RETRY_MS = 10_000
# The same, if the rerun might replace a call.
COSTLY_RETRY_MS = 6 * 3_600_000
# The longest pause before a step asks again a service that still has a hold that has ended.
MISS_MS_MAX = 1_000
# A waiter keeps its locks for this long if a rerun of its SQL steps might replace a call.
# Its fallback, and that of any order with a caller, begins after this time at the latest.
KEEP_MS = 5_000
# Once a key is free, its waiters run in doubling groups at this interval, until it is held again.
TURN_MS = 100
# Waiters with holds on other shards get this lead, which avoids further deadlocks.
LEAD_MS = 50


@dataclass(eq=False, slots=True)
class _Queue:
    """The suspended waiters for one key. The heap also has waits that are over."""

    latest: HolderWait
    heap: list[tuple[tuple[bool, bool, str, int], Transaction, HoldWait]] = field(
        default_factory=list
    )
    # Whether a holder was parked, or might take long, when all waiters were last ruled on.
    trouble: tuple[bool, bool] = (False, False)
    # The size and the time of the next group. The time is 0 while the key is held.
    group: int = 1
    turn_ms: int = 0


class HeldKeys:
    """The steps of one shard that have met holds.

    Attributes:
        is_watched: whether the shell looks holders up. Without that, every refusal stands.
    """

    def __init__(
        self,
        call: CoreCall,
        delivery: Delivery,
        transactions: OpenTransactions,
        executions: Executions,
        deliver: Callable[[Transaction, Reply], None],
    ) -> None:
        self.is_watched = False
        self.holders = Holders(transactions, self._wait_of)
        self._call, self._delivery, self._open = call, delivery, transactions
        self._executions, self._deliver = executions, deliver
        self._kept: dict[HoldWait, Transaction] = {}
        self._queues: dict[tuple[str, str], _Queue] = {}
        self._loading: list[HoldWait] = []
        self._is_asking, self._arrivals = False, count()
        self._due_ms, self._refused_ms, self._asked_ms = NEVER_MS, 0, 0

    def screen(self, txn: Transaction, progress: StepProgress, reply: Reply) -> Reply | None:
        """Return the vote with which a step continues after a refusal, or None if it must wait."""
        is_held = reply.code == ErrorCode.HELD and reply.has_locks
        if not (is_held and self.is_watched and (lock := lock_of(reply))):
            return reply
        if progress.vote.refusal and reply.ticket == progress.vote.ticket:
            return replace(reply, message=progress.vote.refusal[1])
        wait = txn.hold_wait_of(reply.step)
        is_same_hold = wait and (wait.lock, wait.terms.held) == (lock, reply.held)
        if wait and wait.ruling and is_same_hold:
            wait.refusal, wait.execution = reply, None
            return wait.ruled()
        self._executions.on_wait(txn, progress, lock)
        if wait and wait in self._kept and self._is_open(txn, wait):
            # This vote answers a reminder, and may have fewer conditions.
            wait.refusal = replace(wait.refusal, after=reply.after)
        else:
            self._keep(txn, progress, reply, lock)
        return None

    def go_on_waiting(self, txn: Transaction, wait: HoldWait) -> None:
        """Take back a refusal, after the flow's function has failed on it."""
        if wait.is_victim:
            wait.terms = replace(wait.terms, is_stuck=True)
        wait.ruling, wait.limits = None, wait.limits._replace(fallback_ms=NEVER_MS)
        execution, progress = execution_of(txn), txn.steps.get(wait.refusal.step)
        if (timeout_ms := wait.limits.timeout_ms) < NEVER_MS:
            # The step inherits its timeout if it runs again.
            execution.note_failure(replace(progress or wait.progress, timeout_ms=timeout_ms))
            self._delivery.arm(txn, timeout_ms)
        if not (progress and progress.has_voted):
            self._executions.restart(txn)
            return
        execution.take_back_refusal(progress)
        if timeout_ms < NEVER_MS:
            progress.set_timeout(timeout_ms)
        keeps_locks = execution.has_called and not txn.outlasts_trouble
        if keeps_locks or timeout_ms < NEVER_MS:
            # The function must await the step again, so that it can be given another answer.
            txn.driver.replay(txn)
        if txn.execution is not execution or not txn.is_undecided:
            return
        if keeps_locks:
            self._executions.on_wait(txn, progress, wait.lock)
            wait.execution, self._kept[wait] = execution, txn
        else:
            self._enqueue(txn, wait)
        self._review_at(self._call.now_ms)

    def on_lock_wait(self, txn: Transaction, progress: StepProgress) -> None:
        """Keep the time limit of a waiter that now finds its key locked; see `Votes.resend`."""
        wait, now_ms = txn.hold_wait_of(progress.step.name), self._call.now_ms
        if (
            wait
            and txn.lock_wait_of(progress)
            and not (progress.has_voted or self._is_open(txn, wait))
        ):
            wait.execution = None
            left_ms = min(wait.limits.left_ms(now_ms), progress.due_ms - now_ms)
            self._delivery.retry_at(txn, progress, left_ms)

    def tick(self) -> None:
        """Look at the holders if that is due, and ask for news of those that are not in memory."""
        now_ms = self._call.now_ms
        if now_ms < self._due_ms:
            return
        self._due_ms, unknown = NEVER_MS, []
        for wait, txn in list(self._kept.items()):
            if self._is_open(txn, wait) and not self._judge(txn, wait):
                unknown.append(wait)
            if not self._is_open(txn, wait):
                self._kept.pop(wait, None)
        for place, queue in list(self._queues.items()):
            self._review(queue)
            if not queue.heap:
                del self._queues[place]
        self._executions.break_deadlocks()
        self._ask(unknown)
        if self._kept or self._queues:
            self._review_at(now_ms + self._watch_ms)

    def on_loaded(self, found: Iterable[StoredTransaction | str]) -> None:
        """Take the log's answer to `Effects.holders_to_load`. It gives most sleepers by id."""
        asleep, awake = set(), set()
        for stored in found:
            if isinstance(stored, str) or is_asleep(stored):
                asleep.add(stored if isinstance(stored, str) else stored.begun.transaction)
            else:
                awake.add(stored.begun.transaction)
                self.holders.note_stored(stored)
        waits, self._loading = self._loading, []
        for wait in filter(self._kept.__contains__, waits):
            wait.is_looked_up, holder = True, wait.lock.holder
            # Only an operator can end a hold that the log has lost.
            if holder in asleep or (holder not in awake and wait.terms.has_caller):
                wait.ruling = Ruling.FINAL
        self._review_at(self._call.now_ms)

    def on_answers(self, holders: Iterable[Holder]) -> None:
        """Take the other shards' answers to `Effects.holders_to_ask`."""
        self._is_asking = False
        self.holders.note(holders)
        self._review_at(self._call.now_ms)

    @property
    def _watch_ms(self) -> int:
        return min(WATCH_MS_MIN + (self._call.now_ms - self._refused_ms) // 10, WATCH_MS_MAX)

    def _review_at(self, due_ms: int) -> None:
        if due_ms < self._due_ms:
            self._due_ms = due_ms
            self._delivery.arm_tick(due_ms)

    def _ask(self, unknown: list[HoldWait]) -> None:
        """Ask about all holders at once, with at most one request of each kind under way."""
        effects, now_ms, foreign = self._call.effects, self._call.now_ms, self.holders.take_needed()
        if unknown and not self._loading:
            self._loading = unknown
            effects.holders_to_load = tuple(dict.fromkeys(wait.lock.holder for wait in unknown))
        is_waiting = self._queues or len(unknown) < len(self._kept)
        is_due = not self._is_asking and now_ms >= self._asked_ms
        if foreign and is_waiting and is_due:
            self._is_asking, self._asked_ms = True, now_ms + self._watch_ms
            effects.holders_to_ask = tuple(foreign)

    def _keep(self, txn: Transaction, progress: StepProgress, reply: Reply, lock: LockWait) -> None:
        before, now_ms = txn.hold_wait_of(reply.step), self._call.now_ms
        cost = not txn.has_no_caller, *txn.driver.rewind_terms(txn)
        is_stuck = before is not None and before.lock == lock and before.terms.is_stuck
        terms = HolderWait(lock.holder, reply.held, progress.step.service, *cost, is_stuck)
        limits = before.limits if before else _limits(txn, progress, now_ms)
        wait = HoldWait(progress, reply, lock, terms, limits, now_ms, txn.execution)
        if before is not None:
            before.execution, wait.misses = None, before.misses * (before.lock == lock)
        txn.note_hold_wait(wait)
        self._kept[wait], self._refused_ms = txn, now_ms
        self._review_at(now_ms)

    def _is_open(self, txn: Transaction, wait: HoldWait) -> bool:
        """Whether the step still waits because of this refusal."""
        execution, refusal = wait.execution, wait.refusal
        if execution is None or execution is not txn.execution or not self._open.has(txn):
            return False
        is_latest = execution.stalled or execution.tickets.get(wait.terms.service) == refusal.ticket
        return bool(is_latest) and refusal.step in execution.waiters and txn.is_undecided

    def _wait_of(self, txn: Transaction) -> HolderWait | None:
        for wait in txn.hold_waits.values() if txn.hold_waits else ():
            if self._is_open(txn, wait):
                latest = wait.terms if wait in self._kept else self._queues[wait.place].latest
                return replace(wait.terms, holder=latest.holder, held=latest.held)
        return None

    def _judge(self, txn: Transaction, wait: HoldWait) -> bool:
        """Act on a kept refusal; return False if its holder must first be looked up."""
        path, progress = self.holders.path(wait.terms), txn.steps[wait.refusal.step]
        wait.ruling = wait.ruling or self._ruling(txn, wait, path)
        if wait.ruling:
            wait.execution = None
            self._deliver(txn, wait.refusal)
        elif not (path or wait.is_looked_up or wait.lock.holder in self._open.by_id):
            return False
        elif progress.has_voted:
            self._executions.restart(txn)
        elif not path:
            self._ask_again(txn, progress, wait)
        elif not self._may_keep_locks(txn, wait, path):
            self._enqueue(txn, wait)
        return True

    def _may_keep_locks(self, txn: Transaction, wait: HoldWait, path: list[Holder]) -> bool:
        """Spare a waiter a costly rerun for a while, unless a holder may be waiting for it."""
        execution = execution_of(txn)
        if any(one.is_parked or (one.is_blocked and execution.is_contested) for one in path):
            return False
        return execution.has_called and self._call.now_ms < wait.received_ms + KEEP_MS

    def _ruling(self, txn: Transaction, wait: HoldWait, path: list[Holder]) -> Ruling | None:
        members = [holder.transaction for holder in path]
        if txn.id in members:
            place = members.index(txn.id)
            victim, ruling = victim_of([*path[:place], replace(path[place], wait=wait.terms)])
            if victim == txn.id:
                return ruling
        if at_once := wait.ruling_behind(path, is_patient=txn.outlasts_trouble):
            return at_once
        is_costly = path and txn.has_no_caller and execution_of(txn).has_called
        if is_costly and not self._may_keep_locks(txn, wait, path):
            # A later offer would need a rerun of its own, which might replace a call.
            return wait.offer
        return wait.limits.ruling(self._call.now_ms)

    def _ask_again(self, txn: Transaction, progress: StepProgress, wait: HoldWait) -> None:
        """Run a step again soon, because the hold that has refused it has ended or changed."""
        pause_ms, wait.misses = WATCH_MS_MIN * wait.misses**2, wait.misses + 1
        if execution_of(txn).has_called and pause_ms < MISS_MS_MAX:
            # The next prepare asks for a vote under a newer ticket; see `Command.ticket`.
            self._executions.chains.note_ticket(txn, progress, wait.refusal.ticket + 1)
            self._delivery.retry_at(txn, progress, pause_ms)
        else:
            pause_ms = max(min(pause_ms, MISS_MS_MAX), _rerun_pause_ms(txn))
            self._suspend(txn, wait, pause_ms)
        wait.execution = None

    def _enqueue(self, txn: Transaction, wait: HoldWait) -> None:
        self._kept.pop(wait, None)
        waited_ms = self._call.now_ms - wait.limits.since_ms
        retry_ms = COSTLY_RETRY_MS if execution_of(txn).has_called else RETRY_MS
        self._suspend(txn, wait, max(retry_ms, waited_ms))
        queue = self._queues.setdefault(wait.place, _Queue(wait.terms))
        queue.latest, queue.group, queue.turn_ms = wait.terms, 1, 0
        if wait.terms.has_caller or wait.offer:
            queue.trouble = False, False
        rank = not txn.held.execution, txn.has_no_caller, begin_order(txn.id), next(self._arrivals)
        heappush(queue.heap, (rank, txn, wait))

    def _suspend(self, txn: Transaction, wait: HoldWait, pause_ms: int) -> None:
        progress, now_ms = txn.steps[wait.refusal.step], self._call.now_ms
        self._delivery.retry_at(txn, progress, min(pause_ms, wait.limits.left_ms(now_ms)))
        self._executions.await_hold(txn, progress, wait.lock, now_ms - wait.limits.since_ms)
        wait.execution = txn.execution

    def _review(self, queue: _Queue) -> None:
        while queue.heap and not self._is_open(*queue.heap[0][1:]):
            heappop(queue.heap)
        if not queue.heap:
            return
        if not (path := self.holders.path(queue.latest)):
            self._next_turn(queue)
            return
        last, first = path[-1].wait, path[0]
        if last is not None and (last.holder, last.held) == (first.transaction, first.held):
            self._break_cycle(path)
        trouble = any(one.is_parked for one in path), any(one.may_take_long for one in path)
        has_changed, queue.trouble = trouble != queue.trouble, trouble
        for _, txn, wait in queue.heap if has_changed and any(trouble) else ():
            ruling = wait.ruling_behind(path, is_patient=txn.outlasts_trouble)
            if ruling and self._is_open(txn, wait):
                self._wake(txn, wait, ruling)

    def _break_cycle(self, cycle: list[Holder]) -> None:
        victim, ruling = victim_of(cycle)
        txn = self._open.by_id.get(victim)
        for wait in txn.hold_waits.values() if txn and txn.hold_waits else ():
            if txn and wait not in self._kept and self._is_open(txn, wait):
                # One of a quantity's several holders may find itself at the head of its queue.
                self._wake(txn, wait, ruling if len(cycle) > 1 else None)

    def _next_turn(self, queue: _Queue) -> None:
        now_ms, left = self._call.now_ms, queue.group
        if not queue.turn_ms:
            is_first = queue.heap[0][1].held.execution or len(self._open.epochs) == PARTITIONS
            queue.turn_ms = now_ms if is_first else now_ms + LEAD_MS
        if now_ms < queue.turn_ms:
            return
        queue.group, queue.turn_ms = 2 * queue.group, now_ms + TURN_MS
        while queue.heap and left:
            _, txn, wait = heappop(queue.heap)
            if self._is_open(txn, wait):
                left -= 1
                self._wake(txn, wait, None)

    def _wake(self, txn: Transaction, wait: HoldWait, ruling: Ruling | None) -> None:
        """Run a suspended waiter again. The ruling applies if it meets the queue's hold."""
        latest, progress = self._queues[wait.place].latest, txn.steps[wait.refusal.step]
        wait.terms = replace(wait.terms, holder=latest.holder, held=latest.held)
        wait.lock = replace(wait.lock, holder=latest.holder)
        wait.ruling, wait.execution, now_ms = ruling, None, self._call.now_ms
        due_ms = now_ms if ruling else min(wait.received_ms + _rerun_pause_ms(txn), progress.due_ms)
        self._delivery.retry_at(txn, progress, max(due_ms - now_ms, 0))


def _rerun_pause_ms(txn: Transaction) -> int:
    return txn.driver.retry_pause_ms(txn) if txn.databases else 0


def _limits(txn: Transaction, progress: StepProgress, now_ms: int) -> WaitLimits:
    """Leave a fallback half of the flow's time, and let E_HELD come before any timeout."""
    left_ms = txn.duration_ms if txn.has_no_caller else txn.deadline_ms - now_ms
    fallback_ms, final_ms = min(left_ms, txn.begun.duration_ms) // 2, left_ms * 9 // 10
    if progress.timeout_ms < NEVER_MS:
        fallback_ms = final_ms = min(left_ms // 2, (progress.timeout_ms - now_ms) * 3 // 4)
    elif execution_of(txn).has_called or not txn.has_no_caller:
        fallback_ms = min(fallback_ms, KEEP_MS)
    return WaitLimits(
        now_ms,
        now_ms + fallback_ms if txn.driver.may_fall_back else NEVER_MS,
        NEVER_MS if txn.has_no_caller else now_ms + final_ms,
        progress.timeout_ms,
    )
