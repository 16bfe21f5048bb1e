"""Compares the log's direct steps with their barriers in a service's own database.

The barriers are read between two readings of the log, like the ledgers. A barrier may be no further
than the later reading allows, and must be as far as the earlier one demands.
"""

from collections.abc import Iterator

from raytx.actors.runtime.databases.protocol.barriers import Barrier, Stage
from raytx.admin.audit.receipts import DatabaseSnapshot
from raytx.admin.audit.rules import Check, Violation
from raytx.admin.number_text import plural
from raytx.orchestrator.core.flows.progress import answers_of
from raytx.orchestrator.transaction_log.reader import LogReader
from raytx.values.redaction import as_written
from raytx.wire.ids import began_ms_of
from raytx.wire.receipt_names import OrderName
from raytx.wire.records import Decision, Resolved, StoredTransaction


class BarrierAudit:
    """Call `judge` for each flow of the later log in id order, and then `finish`."""

    def __init__(
        self, service: str, database: DatabaseSnapshot, earlier: LogReader, later: LogReader
    ) -> None:
        self.service = service
        self._database = database
        self._earlier = earlier
        self._later = later
        self._subject = f"the database of {service}"
        self._barriers = iter(database.barriers)
        self._head = next(self._barriers, None)
        self._unknown: list[Barrier] = []
        # The steps without a barrier of their own, by the identity that it would have.
        self._missing: dict[str, Violation] = {}
        # The names of the orders that have committed again, after the log had lost them.
        self._repeated: set[str] = set()
        self._excused = 0

    def judge(self, stored: StoredTransaction) -> Iterator[Violation]:
        transaction = stored.begun.transaction
        decided = stored.decided
        barriers = {one.contents.step: one for one in self._take(transaction)}
        if decided and decided.decision is Decision.COMMIT and decided.is_resolved:
            self._repeated.add(OrderName.of(stored.begun).name)
        if decided and decided.is_resolved:
            return
        steps = [step.name for step in stored.direct_steps if step.service == self.service]
        for name in steps:
            if name not in barriers:
                self._note_missing(stored, name)
        for name, barrier in barriers.items():
            problem = self._problem_of(barrier, stored) if name in steps else "has no such step"
            if problem and not self._is_excused(transaction, name):
                text = f"{self._subject} has step {name!r} as {barrier.stage.name}, but the log"
                check = Check.ATOMICITY if decided else Check.DURABILITY
                yield Violation(check, transaction, f"{text} {problem}")

    def finish(self) -> Iterator[Violation]:
        self._take(None)
        for barrier in self._unknown:
            if barrier.stage is Stage.COMMITTED and barrier.identity in self._missing:
                # A step that was answered from a lost run's barrier has none of its own.
                del self._missing[barrier.identity]
                continue
            is_repeated = barrier.identity.partition(":")[0] in self._repeated
            if not (is_repeated or self._is_excused(barrier.owner, "")):
                yield Violation(Check.UNKNOWN_TRANSACTION, barrier.owner, self._describe(barrier))
        yield from self._missing.values()

    def left_out(self) -> Iterator[str]:
        if self._excused:
            count = plural(self._excused, "direct step")
            yield f"{count} in {self._subject}, which an operator has accepted or resolved"

    def _take(self, transaction: str | None) -> list[Barrier]:
        """Advance past a transaction and return its barriers. With None, advance to the end."""
        own = []
        while (head := self._head) and (transaction is None or head.owner <= transaction):
            self._head = next(self._barriers, None)
            if head.owner == transaction:
                own.append(head)
            elif self._is_unaccounted(head):
                self._unknown.append(head)
        return own

    def _is_unaccounted(self, barrier: Barrier) -> bool:
        """Whether a barrier without a transaction stands for changes that the log has lost."""
        if not barrier.has_changes or self._earlier.lookup(barrier.owner):
            return False
        began_ms = began_ms_of(barrier.owner)
        is_lost = any(loss.kept_ms <= began_ms < loss.at_ms for loss in self._database.losses)
        return is_lost or began_ms >= self._later.watermark_ms or barrier.stage is Stage.APPLIED

    def _problem_of(self, barrier: Barrier, stored: StoredTransaction) -> str:
        name = barrier.contents.step
        decided = stored.decided
        assert stored.flow is not None
        commits = decided is not None and name in (decided.commits or ())
        if barrier.stage is Stage.APPLIED:
            before = self._earlier.stored(barrier.owner) if stored.ended_ms else None
            return "has finished it" if before and before.ended_ms else ""
        if barrier.stage is Stage.COMMITTED:
            return "" if commits else "has not committed it"
        if commits:
            return "has committed it"
        is_given_up = decided is not None or name in stored.flow.abandoned()
        return "" if is_given_up or barrier.stage is Stage.REFUSED else "has not given it up"

    def _note_missing(self, stored: StoredTransaction, name: str) -> None:
        transaction = stored.begun.transaction
        assert stored.flow is not None
        is_open = stored.decided is None and name not in stored.flow.abandoned()
        purged_ms = max(self._later.watermark_ms, self._database.purged_ms)
        if not _is_applied(stored, name) or (began_ms_of(transaction) < purged_ms and not is_open):
            return
        before = self._earlier.stored(transaction)
        if before and _is_applied(before, name) and not self._is_excused(transaction, name):
            text = f"it has applied step {name!r}, but {self._subject} has no record of that"
            identity = OrderName.of_step(stored.begun, name).barrier
            violation = Violation(Check.ATOMICITY, transaction, f"{text}: it was restored")
            self._missing[identity] = violation

    def _is_excused(self, transaction: str, step: str) -> bool:
        """Return whether an operator has accepted this loss, and count it if so."""
        records = (stored.record for stored in self._later.history(transaction))
        is_excused = began_ms_of(transaction) <= self._database.accepted_ms or any(
            isinstance(record, Resolved) and record.step == step for record in records
        )
        if is_excused:
            self._excused += 1
        return is_excused

    def _describe(self, barrier: Barrier) -> str:
        return (
            f"{self._subject} has step {barrier.contents.step!r} of the order "
            f"{as_written(barrier.contents.key)!r} as {barrier.stage.name}, but the log has no "
            "such "
            "transaction: follow `raytx reconcile`, finish or undo the order, and run "
            f"`raytx settle --accept-loss {self.service}`"
        )


def _is_applied(stored: StoredTransaction, step: str) -> bool:
    answer = answers_of(stored).get(step)
    return answer is not None and not answer.code
