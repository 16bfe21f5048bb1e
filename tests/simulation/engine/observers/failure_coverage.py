"""Detects which failures of the catalogue really happen in a simulated cluster, and counts them.

The detector looks only at the current state: which transactions are open, and which messages are
sent, durable and answered. It changes nothing and makes no random choice, so it has no effect on a
schedule.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Collection, Iterable, Mapping

from raytx.errors import ErrorCode
from raytx.orchestrator.core.state.states import Phase
from raytx.orchestrator.core.state.transaction import Transaction
from raytx.storage.memory.journal import Journal, Point
from raytx.storage.memory.log_tables import LogContents
from raytx.storage.memory.tables import JournalEntry
from raytx.storage.tables import Owner
from raytx.testing.simulation.workload import Answer
from raytx.wire.ids import epoch_of, partition_of
from raytx.wire.log_messages import (
    AppendReply,
    AppendRequest,
    AppendResult,
    AppendStatus,
    TakeRequest,
)
from raytx.wire.messages import Command, Kind, OutcomeStatus, Reply, Status
from raytx.wire.records import Begun, Decided, Decision, Ended, Record, TransactionState
from simulation.engine.failure_catalogue import Marks

# This many consecutive crashes during recovery count as a nested crash.
NESTED = 3
SLOW_MS = 1_000
JUMP_MS = 3_600_000
_DURING = {Kind.COMMIT: "service_crash_in_commit", Kind.ROLLBACK: "service_crash_in_rollback"}
_REPLIES = frozenset({"replies", "answer", "outcomes", "nothing"})
# Codes of refusals that are not stored in a row.
_UNSTORED = frozenset({ErrorCode.LATE_PREPARE, ErrorCode.EXPIRED, ErrorCode.FINGERPRINT})


class FailureCoverage:
    """Watches one cluster."""

    def __init__(
        self,
        decisions: Mapping[str, Decided],
        answers: list[Answer],
        log: Callable[[], LogContents | None],
        counts: Counter[str],
    ) -> None:
        self.marks = Marks()
        self.marks.counts = counts
        self.fire = self.marks.fire
        self._decisions = decisions
        self._answers = answers
        self._log = log
        # The number of consecutive crashes during recovery, by shard.
        self._nested: dict[str, int] = {}
        # The sequence number of the newest message that has arrived, by sender and receiver.
        self._newest: dict[tuple[str, str], int] = {}
        # The last durable reply, by (transaction, step).
        self._replied: dict[tuple[str, str], tuple[Kind, Status]] = {}
        # The transactions for which a command has been sent.
        self._sent: set[str] = set()
        # The transactions that each service has prepared but not finished.
        self._held: dict[str, set[str]] = {}
        # The index of an unsynced decision in the log's journal, and the journal's owner when the
        # decision was written.
        self._unsynced_decision: tuple[int, int] | None = None

    def failed_sync(self) -> None:
        self.fire("failed_sync")

    def one_way_cut(self) -> None:
        self.fire("one_way_cut")

    def superseded(self, role: str) -> None:
        self.fire("zombie_shard" if role.startswith("shard-") else "superseded_store")

    def power_failed(self, journal: Journal, lost: int) -> None:
        if lost:
            self.fire("power_loss")
        if journal.name == "log" and self._unsynced_decision is not None:
            index, owner = self._unsynced_decision
            if journal.owner > owner and index < journal.synced:
                self.fire("power_loss_after_reopening")
            self._unsynced_decision = None

    def everything_dies(self) -> None:
        if self._open():
            self.fire("everything_killed")

    def log_dying(self, journal: Journal | None, when: str, *, appending: bool) -> None:
        if journal is not None and when == Point.SYNC and _decides(journal.entries[-1]):
            self.fire("log_crash_before_sync")
            self._unsynced_decision = (len(journal.entries) - 1, journal.owner)
        if appending:
            self.fire("log_crash_with_open_appends")

    def shard_dying(
        self,
        role: str,
        partitions: range,
        held: Collection[Transaction] | None,
        unlogged: Iterable[Record],
    ) -> None:
        """Count a shard's crash. `held` is None if the shard was not serving yet."""
        log = self._log()
        if held is None:
            recovering = log is not None and any(
                not entry.ended_ms and partition_of(txn) in partitions
                for txn, entry in log.transactions.items()
            )
        else:
            recovering = any(txn.recovered for txn in held)
        nested = self._nested[role] = self._nested.get(role, 0) + 1 if recovering else 0
        if nested == NESTED:
            self.fire("shard_crash_during_recovery")
        answered = {answer.outcome.transaction for answer in self._answers}
        for txn in held or ():
            begun = log is not None and txn.id in log.transactions
            decided = txn.id in self._decisions
            if decided and txn.id not in answered:
                self.fire("shard_crash_before_outcome")
            for row in _died_with(txn, begun=begun, sent=txn.id in self._sent, decided=decided):
                self.fire(row)
        for record in unlogged:
            entry = log.transactions.get(record.transaction) if log else None
            if isinstance(record, Ended) and entry is not None and not entry.ended_ms:
                self.fire("shard_crash_before_ended")
                if record.transaction not in answered:
                    self.fire("shard_crash_before_outcome")

    def service_dying(self, commands: Collection[Command], when: str) -> None:
        if not commands or when not in (Point.WRITE, Point.SYNC, Point.SYNCED):
            return
        crashes = {
            Point.WRITE: "service_crash_before_commit",
            Point.SYNC: "service_crash_before_row",
            Point.SYNCED: "service_crash_before_reply",
        }
        self.fire(crashes[Point(when)])
        for kind in {command.kind for command in commands} & _DURING.keys():
            self.fire(_DURING[kind])
        if len(commands) > 1:
            self.fire("service_crash_in_batch")

    def lost(self, method: str) -> None:
        self.fire("reply_lost" if method in _REPLIES else "request_lost")

    def arrived(self, source: str, target: str, order: int, late: bool) -> None:
        if late:
            self.fire("very_late_message")
        pair = (source, target)
        if order < self._newest.get(pair, 0):
            self.fire("reordered_message")
        else:
            self._newest[pair] = order

    def caller_answered(self, answer: Answer) -> None:
        outcome = answer.outcome
        if outcome.code == ErrorCode.KEY_CONFLICT:
            self.fire("key_conflict")
        if outcome.status not in (OutcomeStatus.COMMITTED, OutcomeStatus.ABORTED) or answer.cancel:
            return
        if any(
            before.key == answer.key
            and before.input == answer.input
            and before.outcome.transaction == outcome.transaction
            for before in self._answers
        ):
            self.fire("resubmit")
        log = self._log() if outcome.code == ErrorCode.CANCELLED else None
        entry = log.transactions.get(outcome.transaction) if log is not None else None
        if entry is not None and not entry.begun.flow:
            self.fire("cancel_before_submit")

    def appended(self, request: AppendRequest, reply: AppendReply, *, from_zombie: bool) -> None:
        # A dropped append has no results.
        for item, result in zip(request.records, reply.results, strict=False):
            if result.status is AppendStatus.FENCED:
                if from_zombie:
                    self.fire("zombie_shard")
                if isinstance(item.record, Begun):
                    self.fire("begun_of_old_epoch")
                elif isinstance(item.record, Decided):
                    self.fire("zombie_decision")

    def taking(self, request: TakeRequest, log: LogContents, owner: Callable[[int], Owner]) -> None:
        for txn, entry in log.transactions.items():
            if not entry.ended_ms and partition_of(txn) in request.partitions:
                _, epoch, incarnation = owner(partition_of(txn))
                if incarnation == request.incarnation and epoch_of(txn) == epoch:
                    self.fire("partitions_retaken")

    def clock_jumped(self, by_ms: int) -> None:
        if abs(by_ms) >= JUMP_MS and self._open():
            self.fire("clock_jump")

    def asked_early(self, keys: Iterable[str]) -> None:
        self.fire("request_during_recovery")
        log = self._log()
        for key in keys:
            entry = log.by_key(key) if log is not None else None
            if entry is not None and not entry.ended_ms:
                self.fire("resubmit_during_recovery")

    def commanded(self, commands: Iterable[Command]) -> None:
        self._sent.update([command.transaction for command in commands])

    def appended_again(
        self,
        results: Iterable[tuple[Record, AppendResult]],
        held: Mapping[str, Transaction],
        now_ms: int,
    ) -> None:
        for record, result in results:
            decided = result.decided
            txn = held.get(record.transaction)
            if (
                isinstance(record, Decided)
                and decided is not None
                and decided.decision is Decision.COMMIT
                and (txn is not None and (txn.cancelled or txn.deadline_ms <= now_ms))
            ):
                self.fire("abort_after_logged_commit")

    def answered(self, txn: Transaction, reply: Reply) -> None:
        progress = txn.steps.get(reply.step)
        if progress is None:
            return
        if reply.attempt < progress.attempt and (reply.kind is Kind.PREPARE) is (
            progress.phase is Phase.SENT
        ):
            self.fire("stale_reply")
        if reply.kind is Kind.PERFORM and reply.status in (Status.ERROR, Status.NO):
            self.fire("failing_step_after_commit")

    def settled(self, commands: Iterable[Command]) -> None:
        """Note the commands that answer an inquiry. The service does not acknowledge them."""
        for command in commands:
            if command.kind is not Kind.PREPARE:
                self._replied.pop((command.transaction, command.step), None)

    def replied(self, service: str, reply: Reply, *, to_zombie: bool) -> None:
        kind = reply.kind
        status = reply.status
        if status is Status.FENCED:
            if to_zombie:
                self.fire("zombie_shard")
            if kind is Kind.COMMIT or kind is Kind.ROLLBACK:
                self.fire("zombie_command")
        elif status is Status.NO and reply.code in _UNSTORED:
            if reply.code == ErrorCode.LATE_PREPARE:
                self.fire("prepare_after_rollback")
            elif reply.code == ErrorCode.EXPIRED:
                self.fire("message_after_purge")
        elif status in (Status.YES, Status.NO, Status.ACK) and kind is not Kind.PERFORM:
            self._durable(service, reply)

    def _durable(self, service: str, reply: Reply) -> None:
        answer = (reply.kind, reply.status)
        held = self._held.setdefault(service, set())
        key = (reply.transaction, reply.step)
        if self._replied.get(key) == answer:
            self._repeated(reply, held)
        self._replied[key] = answer
        if reply.status is Status.YES:
            held.add(reply.transaction)
        else:
            held.discard(reply.transaction)

    def _repeated(self, reply: Reply, held: set[str]) -> None:
        if reply.kind is Kind.PREPARE:
            self.fire("repeated_prepare" if reply.status is Status.YES else "repeated_refusal")
            return
        self.fire("repeated_commit" if reply.kind is Kind.COMMIT else "repeated_rollback")
        if any(other > reply.transaction for other in held):
            self.fire("late_command_during_hold")

    def _open(self) -> bool:
        log = self._log()
        return log is not None and any(not entry.ended_ms for entry in log.transactions.values())


def _died_with(txn: Transaction, *, begun: bool, sent: bool, decided: bool) -> Iterable[str]:
    """Yield the catalogue rows that apply when a shard crashes with this transaction open."""
    phases = {progress.phase for progress in txn.steps.values() if not progress.step.after_commit}
    if not begun:
        yield "shard_crash_before_begun"
    elif txn.state is TransactionState.PREPARING and not decided:
        if txn.deciding is None:
            yield "shard_crash_during_prepares" if sent else "shard_crash_after_begun"
        elif txn.deciding.decision is Decision.COMMIT:
            yield "shard_crash_before_decision"
    if (
        txn.state in (TransactionState.COMMITTING, TransactionState.ABORTING)
        and {Phase.DONE, Phase.FINISHING} <= phases
    ):
        yield "shard_crash_while_finishing"


def _decides(entry: JournalEntry) -> bool:
    return entry.changes is not None and bool(entry.changes.committed or entry.changes.aborted)
