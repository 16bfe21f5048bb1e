"""Recognises situations from the messages that arrive, and from the state of their receivers.

The probes change no process and make no random choice, and production code knows nothing of them.
"""

from __future__ import annotations

from collections.abc import Hashable, Iterable, Iterator

from raytx.actors.runtime.steps.locks import Entry, LockTable
from raytx.actors.runtime.stored_state.store import decode_lock
from raytx.errors import ErrorCode
from raytx.orchestrator.core.flows.parts import StepIdentity
from raytx.testing.simulation.clusters.aimed_cluster import content_of, name_of
from raytx.testing.simulation.decoders import APPENDED
from raytx.testing.simulation.processes.process import NetworkMessage, SimulatedProcess
from raytx.wire.erasure import EraseRequest
from raytx.wire.ids import began_ms_of
from raytx.wire.log_messages import AppendResult, AppendStatus, RedoReply, TakeReply
from raytx.wire.messages import (
    ALL_EXECUTIONS,
    Caution,
    Command,
    CommandBundle,
    Inquiry,
    Kind,
    Position,
    Reply,
    ReplyBundle,
    Status,
    SubflowCall,
    epoch_of_execution,
)
from raytx.wire.records import (
    UNANSWERED,
    Begun,
    Decided,
    Parked,
    Record,
    Resolved,
    Signalled,
    Staged,
    Woken,
    resume_step,
)
from raytx.wire.step_names import StepKind
from simulation.engine.layered import World
from simulation.engine.observers.situations import Situation

# Situations, each with a value that is true if the situation is present.
_Tests = Iterator[tuple[Situation, object]]


class Probes:
    """Watches one cluster."""

    def __init__(self, cluster: World) -> None:
        self._cluster = cluster
        self._counted: set[Hashable] = set()
        # The steps that each shard was last seen to leave out of each transaction.
        self._left_out: dict[tuple[str, str], set[StepIdentity]] = {}
        self._with_sql: set[str] = set()
        cluster.on_stored.append(self._stored)

    def arriving(self, receiver: SimulatedProcess, message: NetworkMessage) -> None:
        self._note(self._message(receiver, message))

    def _stored(self, records: Iterable[tuple[Record, AppendResult]]) -> None:
        for record, result in records:
            self._note(self._record(record, result.status))
            if isinstance(record, Begun) and record.called_by:
                self._note(self._child(record.called_by, result))

    def _child(self, call: SubflowCall, result: AppendResult) -> _Tests:
        yield Situation.SUBFLOW_LATE, result.status is AppendStatus.ALREADY_SENT
        if result.begun is not None:
            yield Situation.SUBFLOW_UNDO if call.is_undo else Situation.SUBFLOW_DO, True
            yield Situation.SUBFLOW_RETRIED, call.number > 1
            yield Situation.SUBFLOW_OLD, began_ms_of(call.transaction) < self._watermark_ms
            yield Situation.SUBFLOW_IN_DOUBT, result.begun.due_ms
            log = self._cluster.served_log()
            parent = log and log.transactions.get(call.transaction)
            yield Situation.SUBFLOW_REDRIVEN, parent and parent.begun.redrive_of

    def _note(self, tests: _Tests) -> None:
        for situation, is_present in tests:
            if is_present:
                self._cluster.reach(situation)

    def _message(self, receiver: SimulatedProcess, message: NetworkMessage) -> _Tests:
        content = content_of(message)
        sender = message.source
        if isinstance(content, CommandBundle):
            commands = content.commands if receiver.serving else ()
            for command in commands:
                yield from self._command(receiver, sender, command)
        elif isinstance(content, ReplyBundle):
            for reply in content.replies:
                self._count_work(sender.role, reply)
                yield from _reply(reply)
                yield from self._locking_reply(sender, reply)
        elif isinstance(content, EraseRequest):
            yield Situation.ERASURE, content.transactions
            if locks := locks_of(receiver):
                has_votes = self._cluster.erasures.asked(message.call, locks, content.transactions)
                yield Situation.ERASURE_BLOCKED, has_votes
        elif isinstance(content, list):
            for inquiry in content:
                yield from self._inquiry(sender, inquiry)
        elif isinstance(message.body, bytes) and name_of(message) == "answer to append":
            yield Situation.APPEND_DROPPED, APPENDED.decode(message.body).dropped
        else:
            yield from self._answer(receiver, content)

    def _answer(self, receiver: SimulatedProcess, answer: object) -> _Tests:
        if isinstance(answer, RedoReply):
            yield from self._redo(receiver, answer)
        elif isinstance(answer, TakeReply):
            yield Situation.TAKE_IN_PARTS, answer.has_more
            yield (
                Situation.FLOW_RECOVERED,
                any(stored.flow and stored.flow.wakes for stored in answer.open),
            )
        elif isinstance(answer, Position):
            yield Situation.SNAPSHOT_IN_COMMIT, receiver.role == "client" and answer.committing
            entries = (_entry(receiver, commit.transaction) for commit in answer.committing)
            yield Situation.REDO_STORED, not receiver.serving and any(entries)

    def _command(
        self, service: SimulatedProcess, shard: SimulatedProcess, command: Command
    ) -> _Tests:
        txn = command.transaction
        kind = command.kind
        yield Situation.COMMAND_EXPIRED, service.actor._store.retention.has_expired(txn)
        yield Situation.INQUIRY_COMMITS, kind is Kind.COMMIT and not command.attempt
        yield Situation.HOLD_ROLLED_BACK, command.locks.held and command.execution == ALL_EXECUTIONS
        yield Situation.UNDO, kind is Kind.PREPARE and command.step_kind is StepKind.UNDO
        if kind is Kind.PREPARE and command.step_kind is StepKind.RESUME:
            yield Situation.RESUME_IN_FAILOVER, shard.is_superseded or not shard.alive
            yield Situation.RESUME_OLD, began_ms_of(txn) < self._watermark_ms
        yield Situation.HEIR_WAITS, command.locks.heir and _entry(service, command.locks.heir)
        if entry := _entry(service, txn):
            yield from _command_for(entry, command)
        if kind is Kind.PREPARE and command.execution:
            yield from self._execution(shard, txn)

    def _execution(self, shard: SimulatedProcess, transaction: str) -> _Tests:
        txn = shard.actor._core._open.by_id.get(transaction)
        if (
            txn
            and txn.holds.aside
            and (aside := (transaction, txn.holds.aside.held)) not in self._counted
        ):
            self._counted.add(aside)
            yield Situation.ASIDE, True
            yield Situation.ASIDE_WITH_SQL, transaction in self._with_sql
        if txn and txn.execution and not txn.databases.isdisjoint(txn.execution.entries):
            self._with_sql.add(transaction)
        if txn and txn.flow and txn.flow.run:
            now = txn.flow.run.left_out
            key = (shard.name, transaction)
            before = self._left_out.get(key, set())
            self._left_out[key] = set(now)
            codes = {now[step].code for step in now.keys() - before}
            yield Situation.LEFT_OUT, codes
            yield Situation.SIBLING_LEFT_OUT, UNANSWERED in codes
            yield Situation.NEEDED_AFTER_ALL, before - now.keys()

    def _locking_reply(self, service: SimulatedProcess, reply: Reply) -> _Tests:
        if (entry := _entry(service, reply.transaction)) is None:
            return
        is_strict = entry.caution is Caution.STRICT
        yield Situation.STRICT_DOUBTED, is_strict and reply.status is Status.DOUBTED
        if reply.lock:
            others = (
                _entry(process, reply.transaction) for process in self._cluster.roles.values()
            )
            is_void = any(other and other is not entry and other.voided_rows for other in others)
            yield Situation.VOTES_VOID, entry.voided_rows
            yield Situation.STRICT_WAITS, is_strict
            yield Situation.WAITS_TWICE, is_void

    def _inquiry(self, service: SimulatedProcess, inquiry: Inquiry) -> _Tests:
        txn = inquiry.transaction
        log = self._cluster.served_log()
        yield Situation.INQUIRY_UNKNOWN, log and txn not in log.transactions
        yield Situation.VOTE_ORPHANED, txn in self._cluster.ended and _entry(service, txn)
        if inquiry.wound:
            entry = _entry(service, txn)
            yield Situation.WOUND, True
            yield Situation.WOUND_IN_CHAIN, entry and (entry.ahead or entry.behind)
            yield Situation.WOUND_DECIDED, txn in self._cluster.decisions

    def _redo(self, service: SimulatedProcess, redo: RedoReply) -> _Tests:
        locks = locks_of(service)
        yield Situation.HOLD_RELOADED, locks and locks.holds.executions
        yield Situation.REDO_SEVERAL, len(redo.votes) > 1
        for votes in redo.votes:
            rows = list(map(decode_lock, votes.rows))
            txn = rows[0].row.transaction
            is_lost = not any(self._cluster.stores.history_of(service.role, txn))
            yield Situation.REDO_LOST if is_lost else Situation.REDO_APPLIED, True
            yield Situation.REDO_HOLD, is_lost and any(lock.earlier for lock in rows)
            yield Situation.REDO_QUANTITY, is_lost and any(lock.deltas for lock in rows)
            yield Situation.REDO_OLD, began_ms_of(txn) < self._watermark_ms
            yield Situation.REDO_OUTDATED, redo.watermark_ms < self._watermark_ms

    def _record(self, record: Record, status: AppendStatus) -> _Tests:
        yield Situation.RECORD_FENCED, status is AppendStatus.FENCED
        yield Situation.SENT_AGAIN, status is AppendStatus.ALREADY_SENT
        if status is AppendStatus.REFUSED:
            yield Situation.VOTES_REFUSED, isinstance(record, Decided) and record.votes
            yield Situation.EVENT_LATE, isinstance(record, Signalled)
        elif status is AppendStatus.BETWEEN_WAITS and isinstance(record, Signalled):
            yield Situation.SIGNAL_HELD if record.origin else Situation.EVENT_HELD, True
        elif status is AppendStatus.STORED:
            yield Situation.REPLACED, isinstance(record, Staged) and record.replaces
            yield Situation.REWIND, isinstance(record, Staged) and record.is_rewind
            yield Situation.ABANDONED, isinstance(record, Staged) and record.abandoned
            yield Situation.DEFERRED, isinstance(record, Parked) and record.deferral
            yield Situation.RESOLVED, isinstance(record, Resolved)
            if isinstance(record, Staged) and (part := record.part):
                yield Situation.HOLD_UNSETTLED, part.unsettled
                yield Situation.HOLD_UNDONE, part.undone and not part.steps
            if isinstance(record, Woken):
                yield Situation.WAKE_OLD, began_ms_of(record.transaction) < self._watermark_ms

    def _count_work(self, service: str, reply: Reply) -> None:
        """Count a commit or resume at a service once, however often it is confirmed."""
        if reply.kind is Kind.COMMIT and reply.status in (Status.APPLIED, Status.ACK):
            name = "commits"
        elif reply.status is Status.YES and reply.step == resume_step(service).name:
            name = "resumes"
        else:
            return
        if (key := (name, service, reply.transaction, reply.execution)) not in self._counted:
            self._counted.add(key)
            self._cluster.reached.work[name] += 1
            self._cluster.reached.under_faults[name] += 1 if self._cluster.faulty else 0

    @property
    def _watermark_ms(self) -> int:
        log = self._cluster.served_log()
        return log.watermark_ms if log else 0


def _reply(reply: Reply) -> _Tests:
    yield Situation.CHAIN, reply.after
    yield Situation.DOUBTED, reply.status is Status.DOUBTED
    if reply.code:
        yield Situation.COMMAND_FENCED, reply.status is Status.FENCED
        yield Situation.HELD, reply.code == ErrorCode.HELD
        yield Situation.TOO_LITTLE, reply.code == ErrorCode.TOO_LITTLE


def _command_for(entry: Entry, command: Command) -> _Tests:
    yield Situation.CHAIN_BROKEN, command.kind is Kind.ROLLBACK and entry.behind
    yield Situation.CHAIN_COMMITTED, command.kind is Kind.COMMIT and entry.ahead
    if command.kind is Kind.PREPARE:
        is_taken_over = epoch_of_execution(command.execution) > epoch_of_execution(entry.execution)
        is_stored = entry.rows and not entry.is_carried and entry.execution != command.locks.held
        yield Situation.ENTRY_SUPERSEDED, is_taken_over and is_stored
        yield Situation.EXECUTION_LATE, command.execution < entry.execution


def locks_of(process: SimulatedProcess) -> LockTable | None:
    """Return the locks of a serializable service that has opened its store."""
    runner = getattr(process.actor, "_runner", None)
    return runner.locks if runner else None


def _entry(process: SimulatedProcess, transaction: str) -> Entry | None:
    locks = locks_of(process)
    return locks.entries.get(transaction) if locks else None
