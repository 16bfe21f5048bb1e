"""Tracks the conditions of votes, so that a transaction is decided only after those it rests on.

A service may run a locking step on the pending writes of older transactions of the same shard. The
step's vote then names the *tickets* of those transactions' entries as its *conditions*. Proposing
COMMIT *passes* a transaction's tickets, which meets the conditions of the next votes in the chain.
A whole chain can thus be proposed at once, and is logged in one append.

If a transaction in the chain aborts or restarts, its tickets are never passed. The service then
runs the later steps again, and sends new votes under new tickets.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Iterator

from msgspec.structs import replace

from raytx.orchestrator.core.commit.delivery import Delivery
from raytx.orchestrator.core.core_call import CoreCall
from raytx.orchestrator.core.state.execution import Execution
from raytx.orchestrator.core.state.open_transactions import OpenTransactions
from raytx.orchestrator.core.state.step_progress import StepProgress
from raytx.orchestrator.core.state.transaction import Transaction
from raytx.wire.messages import Caution, Reply, epoch_of_ticket
from raytx.wire.records import CarriedVotes, Decided, Decision

# How soon to look at a vote again if the shard does not expect to pass one of its conditions soon.
RECHECK_MS = 50
# Enum members are bound to globals for speed; see `two_phase_commit`.
_COMMIT = Decision.COMMIT


class Chains:
    """Links each `Execution` to those ahead of it, and sets the timers of their steps.

    Attributes:
        chained: how many decisions were proposed while a decision ahead was not durable yet.
    """

    def __init__(
        self, call: CoreCall, delivery: Delivery, open_transactions: OpenTransactions
    ) -> None:
        self.chained = 0
        self._call = call
        self._delivery = delivery
        self._by_id = open_transactions.by_id
        self._due: deque[Transaction] = deque()
        self._is_advancing = False

    def note_ticket(self, txn: Transaction, progress: StepProgress, ticket: int) -> bool:
        """Record the ticket of a step's entry, and return False if the ticket is outdated.

        A new ticket voids the votes that the entry's steps have given under an older one.
        """
        execution = txn.execution
        service = progress.step.service
        assert execution is not None
        known = execution.tickets.get(service, 0)
        if ticket > known:
            for other in execution.renew_ticket(service, ticket):
                self._delivery.retry_at(txn, other, other.step.prepare_retry.attempt_timeout_ms)
        return ticket >= known

    def note_conditions(self, txn: Transaction, progress: StepProgress, reply: Reply) -> None:
        """Watch the transactions that a vote's conditions name."""
        execution = txn.execution
        assert execution is not None
        unmet = {}
        wait_ms = progress.step.prepare_retry.attempt_timeout_ms
        for identity, ticket in reply.after:
            other = self._by_id.get(identity)
            theirs = None if other is None else other.execution
            if theirs is None or not theirs.meets_condition(execution, progress, ticket):
                unmet[identity] = ticket
                if theirs is None or theirs.is_frozen:
                    wait_ms = min(wait_ms, RECHECK_MS)
        execution.set_conditions(progress, unmet)
        if unmet:
            self._delivery.retry_at(txn, progress, wait_ms)

    def append_decision(self, execution: Execution, decided: Decided) -> None:
        """Send a decision to the log, pass its tickets, and advance the transactions behind it."""
        self._call.append(self._guarded(execution, decided))
        for theirs, progress in execution.pass_tickets(commits=decided.decision is _COMMIT):
            if txn := self._running(theirs):
                theirs.set_conditions(progress, {})
                self._due.append(txn)
        if self._due:
            self._advance_due()

    def freeze(self, execution: Execution) -> None:
        """Freeze an execution. The steps behind it leave the chain unless it concludes soon."""
        execution.freeze()
        for theirs, progress in execution.watchers:
            txn = self._running(theirs) if progress.vote.after else None
            if txn:
                self._delivery.retry_at(txn, progress, RECHECK_MS)

    def ahead_of(self, progress: StepProgress) -> list[Transaction]:
        """Return the open transactions that a step's vote is still waiting for."""
        return [txn for txn in map(self._by_id.get, progress.vote.after) if txn is not None]

    def leads_to_waiter(self, txn: Transaction, known: dict[str, bool]) -> bool:
        """Whether the transaction waits for a lock, or its conditions lead to one that does.

        One condition is followed from each transaction. If that path ends at a transaction that is
        making progress, the condition will be met, and the next call follows another one. `known`
        caches the answers.
        """
        path: list[str] = []
        found = False
        current = txn
        while current.id not in known:
            path.append(current.id)
            known[current.id] = False
            execution = current.execution
            if execution is None or not current.is_undecided:
                break
            ahead = (other for progress in execution.unsettled for other in self.ahead_of(progress))
            found = bool(execution.waiters)
            following = None if found else next(ahead, None)
            if following is None:
                break
            current = following
        else:
            found = known[current.id]
        known.update(dict.fromkeys(path, found))
        return found

    def _guarded(self, execution: Execution, decided: Decided) -> Decided:
        """Return a decision that the log stores only if the votes that it rests on still hold."""
        commits = decided.decision is _COMMIT
        if execution.carried_bytes or not commits:
            votes = tuple(_carried_votes(execution, with_rows=commits))
            decided = replace(decided, execution=execution.number, votes=votes)
        if not execution.relies_on:
            return decided
        ahead = [
            (other.transaction, other.number)
            for other in execution.relies_on
            if not other.is_durable
        ]
        if not ahead:
            return decided
        self.chained += 1
        return replace(decided, relies_on=ahead)

    def _running(self, execution: Execution) -> Transaction | None:
        txn = self._by_id.get(execution.transaction)
        return txn if txn and txn.execution is execution and txn.is_undecided else None

    def _advance_due(self) -> None:
        """Advance the transactions in a loop, because a chain may be too long for recursion."""
        if self._is_advancing:
            return
        self._is_advancing = True
        try:
            while self._due:
                txn = self._due.popleft()
                if self._by_id.get(txn.id) is txn and txn.is_undecided:
                    advance(txn)
        finally:
            self._is_advancing = False


def conclude(txn: Transaction, conclusion: Callable[[], None]) -> None:
    """End a transaction on its results, as soon as the votes of its locking steps are final."""
    if txn.execution is None:
        conclusion()
    else:
        txn.execution.conclude(conclusion)


def advance(txn: Transaction) -> None:
    """Continue after a locking step has changed its vote, or after its conditions were met."""
    execution = txn.execution
    assert execution is not None
    if execution.has_changed:
        # Wait until every void vote has been replaced.
        if all(progress.vote.after for progress in execution.unsettled):
            execution.begin_replay()
            txn.driver.replay(txn)
    elif execution.conclusion is not None:
        conclude(txn, execution.conclusion)
    elif not execution.unsettled:
        txn.driver.on_settled(txn)


def may_be_misled(execution: Execution) -> bool:
    """Whether code that reads the results may see only a part of another transaction.

    That can happen in a chain, or if a service has crashed and lost the locks of a carried vote.
    """
    may_have_lost = execution.carried_bytes > 0 and len(execution.sent) > 1
    return may_have_lost or (execution.caution is not Caution.STRICT and bool(execution.unsettled))


def rests_on_others(execution: Execution) -> bool:
    """Whether a vote rests on a transaction whose decision is not durable yet."""
    return bool(execution.unsettled) or not all(other.is_durable for other in execution.relies_on)


def _carried_votes(execution: Execution, *, with_rows: bool) -> Iterator[CarriedVotes]:
    for service, steps in execution.entries.items():
        if rows := [
            progress.vote.carried for progress in steps if progress.vote.carried is not None
        ]:
            epoch = epoch_of_ticket(steps[0].vote.ticket)
            yield CarriedVotes(service, epoch, rows if with_rows else [])
