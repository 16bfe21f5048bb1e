"""After a crash, asks the database that commits last whether each undecided flow has committed.

The crashed shard may have sent the seal to that database, the *decider*, without living to log the
decision. So the new shard *fences off* the flow: it sends a FENCE_OFF message, which
`LastCommits.answer_new_shard` normally answers in one of two ways. Both are final.

- The COMMIT has happened, and its receipt has the decision. The log gets a copy of it, and
  recovery then sends the remaining commits without running the flow's code.
- It has not happened. The decider has now stored a tombstone, so no seal of an earlier shard can
  commit any more. Recovery runs the flow again, or aborts it if its deadline has passed.

Until the answer comes, the flow is not loaded into memory. So nothing can abort it or release its
votes, and its callers are asked to retry.

A decider answers one question at a time, and each open question is repeated every second. So only a
few are open at once, and flows with a caller go first.

The change feed should list the changes to a row as they happened. So the copies go to the log
together, in the order of their decisions, and before any new commit of that decider. That order is
given up if the questions are so many that new commits would wait noticeably.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable, Collection, Iterable, Iterator
from dataclasses import dataclass, field
from itertools import product
from typing import Final

import msgspec
from msgspec.structs import replace

from raytx.orchestrator.core.commit.decisions import SealOrder
from raytx.orchestrator.core.commit.parking import parked_code
from raytx.orchestrator.core.core_call import CoreCall
from raytx.orchestrator.core.policy import loss_rules
from raytx.orchestrator.core.recovery.receipt_checks import ReceiptCheck, ReceiptChecks
from raytx.orchestrator.core.state.open_transactions import OpenTransactions
from raytx.wire.ids import partition_of
from raytx.wire.log_messages import Decider, deciders_of
from raytx.wire.messages import first_execution
from raytx.wire.records import WHOLE_TRANSACTION, Decided, Parked, Record, StoredTransaction

# How many flows are asked about at once, if they have the same deciders.
# The commits of running flows share the decider's connection, and wait behind these questions.
ASKED_MAX = 8
# The most flows in doubt for whose answers other commits wait.
ORDERED_MAX = 256
_DECISION: Final = msgspec.msgpack.Decoder(Decided)


@dataclass(slots=True)
class _Backlog:
    """The ids of the flows that have the same deciders, and no answer yet."""

    unasked: dict[str, None] = field(default_factory=dict)
    asked: set[str] = field(default_factory=set)
    # Whether the commits wait for the last answer, and those that have been found so far.
    is_ordered: bool = False
    commits: list[tuple[StoredTransaction, Decided]] = field(default_factory=list)


class InDoubt:
    """Keeps back the flows that a decider may have committed, and passes the others to `load`.

    `load` is `Recovery.take_over`, which brings transactions into memory and resumes them.

    Attributes:
        deciders: the log's list of flows and their deciders, which the shard's actor sets.
        loss_epoch: the `TakeReply.loss_epoch`, which matters only after a restore or failover.
        flows: those that wait for a decider, or for the log to store its decision.
    """

    def __init__(
        self,
        call: CoreCall,
        open_transactions: OpenTransactions,
        receipts: ReceiptChecks,
        seal_order: SealOrder,
        load: Callable[[list[StoredTransaction]], object],
    ) -> None:
        self.deciders: Collection[Decider] = ()
        self.loss_epoch = 0
        self.flows = open_transactions.in_doubt
        self._call = call
        self._open = open_transactions
        self._receipts = receipts
        self._seal_order = seal_order
        self._load = load
        self._backlogs: defaultdict[tuple[str, ...], _Backlog] = defaultdict(_Backlog)

    def take_over(self, transactions: Iterable[StoredTransaction]) -> None:
        """Load the open transactions of new partitions, or ask their deciders first."""
        certain = []
        doubted = []
        for stored in transactions:
            # A flow has such deciders if it is undecided and awake.
            if services := deciders_of(stored, self.deciders):
                doubted.append((stored, tuple(services)))
            else:
                certain.append(stored)
        for stored, deciders in sorted(doubted, key=lambda one: one[0].begun.has_no_caller):
            self.flows[stored.begun.transaction] = stored
            backlog = self._backlogs[deciders]
            backlog.unasked[stored.begun.transaction] = None
            if len(doubted) <= ORDERED_MAX and not backlog.is_ordered:
                backlog.is_ordered = True
                self._seal_order.hold(deciders)
            self._ask_next(deciders)
        self._load(certain)

    def hurry(self, transaction: str) -> None:
        """Ask about a flow at once, because a caller is waiting for its turn."""
        for services, backlog in self._backlogs.items():
            if transaction in backlog.unasked:
                self._ask(transaction, services)

    def on_decided(self, transaction: str, decided: Decided) -> None:
        """Load a flow as decided, now that the log has stored the copy of its decision."""
        if (stored := self.flows.get(transaction)) is not None:
            parked = [one for one in stored.parked if one.step != WHOLE_TRANSACTION]
            self._release(replace(stored, decided=decided, parked=parked))

    def hand_over(self, partitions: Collection[int]) -> None:
        for transaction in [txn for txn in self.flows if partition_of(txn) in partitions]:
            del self.flows[transaction]
            for backlog in self._backlogs.values():
                backlog.unasked.pop(transaction, None)

    def awaited(self) -> Iterator[tuple[str, str]]:
        """Yield the id of each flow that waits for an answer, with the service that owes it."""
        for check, service, _ in self._receipts.asked.values():
            if check.fenced_off_up_to and check.transaction in self.flows:
                yield check.transaction, service
        for services, backlog in self._backlogs.items():
            yield from product(backlog.unasked, services)
        for txn in self._open.by_id.values():
            # A seal in its first attempt is left out, unless it is slow or has failed.
            seal = txn.delegated
            if seal and (seal.error_code or seal.working or seal.attempt > 1):
                yield txn.id, seal.step.service

    def _ask_next(self, services: tuple[str, ...]) -> None:
        backlog = self._backlogs[services]
        while backlog.unasked and len(backlog.asked) < ASKED_MAX:
            self._ask(next(iter(backlog.unasked)), services)

    def _ask(self, transaction: str, services: tuple[str, ...]) -> None:
        backlog = self._backlogs[services]
        del backlog.unasked[transaction]
        backlog.asked.add(transaction)
        # The numbers of executions rise with the epoch, so this covers those of all earlier shards.
        earlier = first_execution(self._open.epochs[partition_of(transaction)]) - 1
        # `ReceiptChecks` repeats the question until it is answered, and gets the reply itself.
        self._receipts.fence_off(transaction, earlier, services, self._on_answered)

    def _on_answered(self, check: ReceiptCheck) -> None:
        services = tuple(check.databases)
        self._backlogs[services].asked.discard(check.transaction)
        self._ask_next(services)
        stored = self.flows.get(check.transaction)
        # The partition may have moved on to yet another shard, and may have come back since.
        if stored is not None and check.transaction not in self._backlogs[services].unasked:
            self._take_answer(stored, check)
        self._adopt_commits(services)

    def _adopt_commits(self, services: tuple[str, ...]) -> None:
        """Copy the commits into the log, whose replies go to `on_decided`."""
        backlog = self._backlogs[services]
        if backlog.is_ordered and backlog.asked:
            return
        for stored, decided in sorted(backlog.commits, key=lambda commit: commit[1].at_ms):
            if decided.transaction in self.flows:
                self._call.effects.records += records_to_adopt(stored, decided)
        backlog.commits.clear()
        if backlog.is_ordered:
            backlog.is_ordered = False
            self._seal_order.release(services)

    def _take_answer(self, stored: StoredTransaction, check: ReceiptCheck) -> None:
        decided = _DECISION.decode(check.decision) if check.decision else None
        if decided is None and check.is_blocked_by_vote and not stored.predates_loss:
            # Rarely, a prepared transaction from before `commits_last` blocks the tombstone.
            self._receipts.fence_off_after_rollback(check)
        elif decided is None:
            # The crash came before the COMMIT.
            self._release(stored)
        elif loss_rules.may_adopt(stored, decided, self.loss_epoch):
            # The crash came after the COMMIT.
            self._backlogs[tuple(check.databases)].commits.append((stored, decided))
        else:
            # Only after a restore: the decision is from a lost run, whose other votes may be gone.
            self._release(replace(stored, predates_loss=True, retried_after_loss=True))

    def _release(self, stored: StoredTransaction) -> None:
        """Hand the flow to `Recovery`, whose `_resume` finishes it, aborts it or runs it again."""
        del self.flows[stored.begun.transaction]
        self._load([stored])


def records_to_adopt(stored: StoredTransaction, decided: Decided) -> list[Record]:
    """Return the records that copy a decider's decision into the log."""
    # A parked flow may have run again and committed before the log had heard of its retry.
    if not parked_code(stored):
        return [decided]
    return [Parked.unpark(decided.transaction, WHOLE_TRANSACTION, decided.at_ms), decided]
