"""Compares the log's commits with the receipts and votes in a service's own database.

The votes are read before the receipts, so a vote that commits meanwhile appears at least once. Like
the ledgers, both are read between two readings of the log.
"""

from collections.abc import Callable, Collection, Iterable, Iterator
from typing import NamedTuple

from raytx.actors.runtime.databases.protocol.barriers import Barrier
from raytx.actors.runtime.databases.protocol.jobs import ExecutionId, Receipt
from raytx.admin.audit.rules import Check, Violation
from raytx.admin.number_text import plural
from raytx.application.participant import ServiceAudit
from raytx.orchestrator.transaction_log.reader import LogReader
from raytx.storage.place import Loss
from raytx.wire.ids import ID_LENGTH, began_ms_of
from raytx.wire.log_messages import deciders_of
from raytx.wire.messages import epoch_of_execution
from raytx.wire.receipt_names import OrderName
from raytx.wire.records import Decided, Decision, Resolved, StoredTransaction
from raytx.wire.step_names import seal_name


class DatabaseSnapshot(NamedTuple):
    """What the audit needs from one database.

    Attributes:
        receipts: in the order of their transactions' ids.
        audit: runs the service's own checks.
        accepted_ms: when an operator last accepted a loss, in Unix ms.
        purged_ms: how far the watermark may have risen in commits that the log has lost.
        losses: the log's open losses.
        rollback: the statement with which somebody may have ended a vote.
        barriers: those of the direct steps, in the order of their owners' ids.
    """

    votes: Collection[ExecutionId]
    receipts: Iterator[Receipt]
    audit: Callable[[], ServiceAudit] = lambda: ServiceAudit({}, [])
    accepted_ms: int = 0
    purged_ms: int = 0
    losses: Collection[Loss] = ()
    rollback: str = "a rollback"
    barriers: Iterable[Barrier] = ()


class ReceiptAudit:
    """Call `judge` for each flow of the later log in id order, and then `finish`."""

    def __init__(
        self, service: str, database: DatabaseSnapshot, earlier: LogReader, later: LogReader
    ) -> None:
        self.service = service
        self._database = database
        self._earlier = earlier
        self._later = later
        self._subject = f"the database of {service}"
        self._head = next(database.receipts, None)
        self._unknown: list[Receipt] = []
        # The orders whose receipts may still name the transaction that the log has lost.
        self._repeated: set[str] = set()
        self._excused = 0
        self._deciding = 0

    def judge(self, stored: StoredTransaction) -> Iterator[Violation]:
        transaction = stored.begun.transaction
        decided = stored.decided
        receipt = self._take(transaction)
        if decided and self.service in decided.sealed:
            if receipt is None or receipt.execution != decided.execution:
                self._note_repeat(stored)
                yield from self._judge_missing(decided)
        elif decided and decided.is_resolved and decided.decision is Decision.COMMIT:
            self._note_repeat(stored)
        elif receipt and decided is None and self._has_decided(stored, receipt):
            self._deciding += 1
        elif receipt and decided is None:
            text = f"{self._subject} has committed it, but the log has lost the decision"
            yield Violation(Check.DURABILITY, transaction, f"{text}: run `raytx reconcile`")
        elif receipt and decided and not self._is_accepted(decided.at_ms):
            how = "aborted it" if decided.decision is Decision.ABORT else "has no step there"
            text = f"{self._subject} has committed it, but the log {how}"
            yield Violation(Check.ATOMICITY, transaction, text)

    def finish(self) -> Iterator[Violation]:
        self._take(None)
        for receipt in self._unknown:
            if not (
                not self._repeated.isdisjoint((receipt.identity, receipt.identity[:ID_LENGTH]))
                or self._is_accepted(began_ms_of(receipt.transaction))
            ):
                text = (
                    f"{self._subject} has committed it, but the log has no such transaction: "
                    "follow `raytx reconcile`, enter any missing effects of the order by hand, and "
                    f"run `raytx settle --accept-loss {self.service}`"
                )
                yield Violation(Check.UNKNOWN_TRANSACTION, receipt.transaction, text)
        for transaction, _ in self._database.votes:
            if not (self._later.lookup(transaction) or self._earlier.lookup(transaction)):
                text = (
                    f"{self._subject} has prepared it and keeps its rows locked, but the log has "
                    "no such transaction: run `raytx settle`"
                )
                yield Violation(Check.ORPHAN_HOLD, transaction, text)

    def left_out(self) -> Iterator[str]:
        if votes := self._database.votes:
            yield (
                f"{plural(len(votes), 'prepared transaction')} in {self._subject}, which a running "
                "deployment or `raytx settle` finishes"
            )
        if self._deciding:
            yield (
                f"{plural(self._deciding, 'transaction')} that {self._subject} has committed last, "
                "and that a running deployment finishes"
            )
        if self._excused:
            count = plural(self._excused, "difference")
            yield f"{count} between the log and {self._subject}, accepted by an operator"

    def _has_decided(self, stored: StoredTransaction, receipt: Receipt) -> bool:
        """Whether a receipt has a decision that the log has yet to copy."""
        is_after_loss = epoch_of_execution(receipt.execution) >= self._later.loss_epoch()
        return is_after_loss and self.service in deciders_of(stored, self._later.deciders())

    def _note_repeat(self, stored: StoredTransaction) -> None:
        order = OrderName.of(stored.begun)
        self._repeated.update((order.name, order.former))

    def _take(self, transaction: str | None) -> Receipt | None:
        """Advance past a transaction and return its receipt. With None, advance to the end."""
        while (head := self._head) and (transaction is None or head.transaction <= transaction):
            self._head = next(self._database.receipts, None)
            if head.transaction == transaction:
                return head
            began_ms = began_ms_of(head.transaction)
            is_lost = any(loss.kept_ms <= began_ms < loss.at_ms for loss in self._database.losses)
            if is_lost or began_ms >= self._later.watermark_ms:
                self._unknown.append(head)
        return None

    def _judge_missing(self, decided: Decided) -> Iterator[Violation]:
        transaction = decided.transaction
        database = self._database
        is_purged = began_ms_of(transaction) < max(self._later.watermark_ms, database.purged_ms)
        if is_purged or ExecutionId(transaction, decided.execution) in database.votes:
            return
        before = self._earlier.stored(transaction)
        if before is None or before.decided is None or self._is_accepted(decided.at_ms):
            return
        records = (stored.record for stored in self._later.history(transaction))
        seal = seal_name(self.service)
        if any(isinstance(record, Resolved) and record.step == seal for record in records):
            self._excused += 1
            return
        text = (
            f"it has committed, but {self._subject} has no receipt for it: that database was "
            f"restored, or somebody ran {self._database.rollback}"
        )
        yield Violation(Check.ATOMICITY, transaction, text)

    def _is_accepted(self, at_ms: int) -> bool:
        """Return whether an operator has accepted a loss at this time, and count it if so."""
        is_accepted = at_ms <= self._database.accepted_ms
        if is_accepted:
            self._excused += 1
        return is_accepted
