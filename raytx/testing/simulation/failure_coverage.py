"""Detects which failures of the catalogue really happen in a simulated cluster, and counts them.

It judges from the state at the moment: what is open, sent, durable and answered. It changes nothing
and makes no random choice, so that a schedule is the same with and without it.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterable, Mapping
from enum import StrEnum

from raytx.orchestrator.core.states import Phase
from raytx.orchestrator.core.transaction import Transaction
from raytx.orchestrator.errors import ErrorCode
from raytx.orchestrator.storage.memory.journal import Journal, Point
from raytx.orchestrator.storage.memory.log_tables import LogContents
from raytx.orchestrator.storage.memory.tables import Turn
from raytx.orchestrator.storage.tables import Owner
from raytx.orchestrator.wire.ids import epoch_of, partition_of
from raytx.orchestrator.wire.messages import Command, Kind, OutcomeStatus, Reply, Status
from raytx.orchestrator.wire.records import (
    AppendReply,
    AppendRequest,
    AppendResult,
    AppendStatus,
    Begun,
    Decided,
    Decision,
    Ended,
    Record,
    TakeRequest,
    TransactionState,
)
from raytx.testing.simulation.failure_catalogue import Marks
from raytx.testing.simulation.workload import Answer

# How many crashes in a row during recovery count as nested
NESTED = 3
SLOW_MS = 1_000
JUMP_MS = 3_600_000
_DURING = {Kind.COMMIT: "20", Kind.ROLLBACK: "21"}
_REPLIES = frozenset({"replies", "answer", "outcomes", "nothing"})
# Codes of refusals that are not stored in a row.
_UNSTORED = frozenset({ErrorCode.LATE_PREPARE, ErrorCode.EXPIRED, ErrorCode.FINGERPRINT})


class Failure(StrEnum):
    """The rows of the catalogue that the observers of a cluster recognize on their own."""

    INQUIRY_ABOVE_EPOCH = "10c"
    ZOMBIE_SHARD = "12"
    WRONG_SHARD = "15"
    SERVICE_REBUILT = "24"
    TOMBSTONE = "31"
    ONE_WAY_CUT = "40"
    CALLER_DIES = "45"
    CANCEL_WHILE_DECIDING = "47"
    ROLLBACK_DURING_EXTERNAL_CALL = "50c"
    INQUIRY = "51"
    FAILED_SYNC = "57"
    SLOW_LOG = "60"
    SUPERSEDED_STORE = "66"


class FailureCoverage:
    """Watches one cluster."""

    def __init__(
        self,
        decisions: Mapping[str, Decided],
        answers: list[Answer],
        log: Callable[[], LogContents | None],
    ) -> None:
        self.marks = Marks()
        self.fire = self.marks.fire
        self._decisions, self._answers, self._log = decisions, answers, log
        # By shard, crashes in a row during recovery.
        self._nested: dict[str, int] = {}
        # By sender and receiver, the order of the newest message that has arrived.
        self._newest: dict[tuple[str, str], int] = {}
        # By (transaction, step), the last durable reply.
        self._replied: dict[tuple[str, str], tuple[Kind, Status]] = {}
        # Transactions of which a command has been sent.
        self._sent: set[str] = set()
        # By service, transactions that it has prepared and not finished.
        self._held: dict[str, set[str]] = {}
        # Its index in the log's journal, and the journal's owner then.
        self._unsynced_decision: tuple[int, int] | None = None

    def superseded(self, role: str) -> None:
        self.fire(Failure.ZOMBIE_SHARD if role.startswith("shard-") else Failure.SUPERSEDED_STORE)

    def power_failed(self, journal: Journal, lost: int) -> None:
        if lost:
            self.fire("61")
        if journal.name == "log" and self._unsynced_decision is not None:
            index, owner = self._unsynced_decision
            if journal.owner > owner and index < journal.synced:
                self.fire("56b")
            self._unsynced_decision = None

    def everything_dies(self) -> None:
        if self._open():
            self.fire("83")

    def log_dying(self, journal: Journal | None, when: str, *, appending: bool) -> None:
        if journal is not None and when == Point.SYNC and _decides(journal.entries[-1]):
            self.fire("5")
            self._unsynced_decision = (len(journal.entries) - 1, journal.owner)
        if appending:
            self.fire("65")

    def shard_dying(
        self,
        role: str,
        partitions: range,
        held: Collection[Transaction] | None,
        unlogged: Iterable[Record],
    ) -> None:
        """Count a shard's crash; `held` is None if it does not serve yet."""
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
            self.fire("9")
        answered = {answer.outcome.transaction for answer in self._answers}
        for txn in held or ():
            begun = log is not None and txn.id in log.transactions
            decided = txn.id in self._decisions
            if decided and txn.id not in answered:
                self.fire("6")
            for row in _died_with(txn, begun=begun, sent=txn.id in self._sent, decided=decided):
                self.fire(row)
        for record in unlogged:
            entry = log.transactions.get(record.transaction) if log else None
            if isinstance(record, Ended) and entry is not None and not entry.ended_ms:
                self.fire("8")
                if record.transaction not in answered:
                    self.fire("6")

    def service_dying(self, commands: Collection[Command], when: str) -> None:
        if not commands or when not in (Point.WRITE, Point.SYNC, Point.SYNCED):
            return
        self.fire({Point.WRITE: "17", Point.SYNC: "19", Point.SYNCED: "18"}[Point(when)])
        for kind in {command.kind for command in commands} & _DURING.keys():
            self.fire(_DURING[kind])
        if len(commands) > 1:
            self.fire("22")

    def lost(self, method: str) -> None:
        self.fire("27" if method in _REPLIES else "26")

    def arrived(self, source: str, target: str, order: int, *, late: bool) -> None:
        if late:
            self.fire("37")
        pair = (source, target)
        if order < self._newest.get(pair, 0):
            self.fire("36")
        else:
            self._newest[pair] = order

    def caller_answered(self, answer: Answer) -> None:
        outcome = answer.outcome
        if outcome.code == ErrorCode.KEY_CONFLICT:
            self.fire("43")
        if outcome.status not in (OutcomeStatus.COMMITTED, OutcomeStatus.ABORTED) or answer.cancel:
            return
        if any(
            before.key == answer.key
            and before.input == answer.input
            and before.outcome.transaction == outcome.transaction
            for before in self._answers
        ):
            self.fire("42")
        log = self._log() if outcome.code == ErrorCode.CANCELLED else None
        entry = log.transactions.get(outcome.transaction) if log is not None else None
        if entry is not None and not entry.begun.saga:
            self.fire("47b")

    def appended(self, request: AppendRequest, reply: AppendReply, *, from_zombie: bool) -> None:
        # A dropped append has no results.
        for item, result in zip(request.records, reply.results, strict=False):
            if result.status is AppendStatus.FENCED:
                if from_zombie:
                    self.fire(Failure.ZOMBIE_SHARD)
                if isinstance(item.record, Begun):
                    self.fire("10d")
                elif isinstance(item.record, Decided):
                    self.fire("13")

    def taking(self, request: TakeRequest, log: LogContents, owner: Callable[[int], Owner]) -> None:
        for txn, entry in log.transactions.items():
            if not entry.ended_ms and partition_of(txn) in request.partitions:
                _, epoch, incarnation = owner(partition_of(txn))
                if incarnation == request.incarnation and epoch_of(txn) == epoch:
                    self.fire("11")

    def clock_jumped(self, by_ms: int) -> None:
        if abs(by_ms) >= JUMP_MS and self._open():
            self.fire("52")

    def asked_early(self, keys: Iterable[str]) -> None:
        self.fire("16")
        log = self._log()
        for key in keys:
            entry = log.by_key(key) if log is not None else None
            if entry is not None and not entry.ended_ms:
                self.fire("10")

    def commanded(self, commands: Iterable[Command]) -> None:
        self._sent.update([command.transaction for command in commands])

    def appended_again(
        self,
        results: Iterable[tuple[Record, AppendResult]],
        held: Mapping[str, Transaction],
        now_ms: int,
    ) -> None:
        for record, result in results:
            decided, txn = result.decided, held.get(record.transaction)
            if (
                isinstance(record, Decided)
                and decided is not None
                and decided.decision is Decision.COMMIT
                and (txn is not None and (txn.cancelled or txn.deadline_ms <= now_ms))
            ):
                self.fire("50")

    def answered(self, txn: Transaction, reply: Reply) -> None:
        progress = txn.steps.get(reply.step)
        if progress is None:
            return
        if reply.attempt < progress.attempt and (reply.kind is Kind.PREPARE) is (
            progress.phase is Phase.SENT
        ):
            self.fire("38")
        if reply.kind is Kind.PERFORM and reply.status in (Status.ERROR, Status.NO):
            self.fire("77")

    def settled(self, commands: Iterable[Command]) -> None:
        """Note commands that answer a service's question; the service does not acknowledge them."""
        for command in commands:
            if command.kind is not Kind.PREPARE:
                self._replied.pop((command.transaction, command.step), None)

    def replied(self, service: str, reply: Reply, *, to_zombie: bool) -> None:
        kind, status = reply.kind, reply.status
        if status is Status.FENCED:
            if to_zombie:
                self.fire(Failure.ZOMBIE_SHARD)
            if kind is Kind.COMMIT or kind is Kind.ROLLBACK:
                self.fire("14")
        elif status is Status.NO and reply.code in _UNSTORED:
            if reply.code == ErrorCode.LATE_PREPARE:
                self.fire("32")
            elif reply.code == ErrorCode.EXPIRED:
                self.fire("90")
        elif status in (Status.YES, Status.NO, Status.ACK) and kind is not Kind.PERFORM:
            self._durable(service, reply)

    def _durable(self, service: str, reply: Reply) -> None:
        answer, held = (reply.kind, reply.status), self._held.setdefault(service, set())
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
            self.fire("28" if reply.status is Status.YES else "33")
            return
        self.fire("29" if reply.kind is Kind.COMMIT else "30")
        if any(other > reply.transaction for other in held):
            self.fire("39")

    def _open(self) -> bool:
        log = self._log()
        return log is not None and any(not entry.ended_ms for entry in log.transactions.values())


def _died_with(txn: Transaction, *, begun: bool, sent: bool, decided: bool) -> Iterable[str]:
    """Yield the rows of the catalogue that a shard's crash is for one open transaction."""
    phases = {progress.phase for progress in txn.steps.values() if not progress.step.after_commit}
    if not begun:
        yield "1"
    elif txn.state is TransactionState.PREPARING and not decided:
        if txn.deciding is None:
            yield "3" if sent else "2"
        elif txn.deciding.decision is Decision.COMMIT:
            yield "4"
    if (
        txn.state in (TransactionState.COMMITTING, TransactionState.ABORTING)
        and {Phase.DONE, Phase.FINISHING} <= phases
    ):
        yield "7"


def _decides(turn: Turn) -> bool:
    return turn.changes is not None and bool(turn.changes.committed or turn.changes.aborted)
