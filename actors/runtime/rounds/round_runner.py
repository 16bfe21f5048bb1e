"""Runs a round of messages against a service, as one local transaction of its database.

The ledger determines what each message does. Handlers run one at a time in the calling thread. This
module does not use Ray, read a clock or wait.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextvars import Context
from operator import attrgetter
from typing import Any, ClassVar, Final

from msgspec.structs import replace
from pydantic import BaseModel

from raytx.actors.runtime.handler_state.cache import LruCache
from raytx.actors.runtime.handler_state.holds import Holds
from raytx.actors.runtime.handler_state.state import OperationState, QueryState, RoundState
from raytx.actors.runtime.handlers.invocation import (
    RefusedRequest,
    encode_result,
    is_fatal,
    log_failure,
    read_request,
    run_handler,
)
from raytx.actors.runtime.handlers.operation import NotYet, Operation, Refused
from raytx.actors.runtime.handlers.passing_errors import error_reply
from raytx.actors.runtime.handlers.quarantine import MarkSlot, Quarantine
from raytx.actors.runtime.handlers.suspects import crash_mark_of
from raytx.actors.runtime.providers.provider import Provider
from raytx.actors.runtime.queries.views import UndoLog
from raytx.actors.runtime.rounds.changed_kind import (
    locked_steps,
    refuse_other_kind,
    unapplied_steps,
)
from raytx.actors.runtime.rounds.service_round import ServiceRound
from raytx.actors.runtime.rounds.unsynced import (
    Ending,
    asks_for_few_votes,
    ending_of,
    may_skip_sync,
    not_yet_durable,
)
from raytx.actors.runtime.steps import ledger
from raytx.actors.runtime.steps.ledger import (
    Action,
    Fence,
    Key,
    Retention,
    Row,
    RowState,
    decide,
    reply_for,
)
from raytx.actors.runtime.steps.locks import LockTable
from raytx.actors.runtime.steps.work import NOT_CALLED, UNASKED, Handled, Work, finish_first
from raytx.actors.runtime.stored_state.store import Store
from raytx.app_code.handler_log import in_step
from raytx.definitions.no_result import ChildReport, UnfinishedAbort
from raytx.errors import ErrorCode, RaytxError
from raytx.limits import clipped
from raytx.retry import OVERDUE
from raytx.rpc.bundling import BUNDLE_MAX
from raytx.shared_policy import late_requests
from raytx.shared_policy.services import stores_misfit
from raytx.storage.tables import StoreFullError
from raytx.values.added_fields import extends
from raytx.values.redaction import redact
from raytx.wire.erasure import ERASED
from raytx.wire.ids import partition_of, partitions_in
from raytx.wire.log_messages import RedoReply
from raytx.wire.messages import Command, Inquiry, Kind, Reply, Status
from raytx.wire.reasons import Reason
from raytx.wire.step_names import StepKind, kind_of

# How many prepared steps keep their decoded request and result in memory for the commit.
PREPARED_STEPS_MAX = 4_096
# These members are cached, because looking up an enum member costs as much as a function call.
_PREPARE = Kind.PREPARE
_NOTHING = Ending.NOTHING
_COMMITS = (Ending.COMMIT_UNSYNCED, Ending.COMMIT_SYNCED)
_key_of = attrgetter("command.transaction", "command.step")


def run_round(
    runner: RoundRunner, store: Store, works: Sequence[Work], retention: Retention, now_ms: int
) -> list[Handled]:
    """Run a round, even if the disk is full.

    If the disk is full, the round runs again using reserved disk space. Commits and rollbacks then
    proceed, but new work is refused.

    Raises:
        StoreError: the outcome is unknown, or the reserved space is used up; the process must exit.
        SupersededError, DefiniteError: see `RoundRunner.run`.
    """
    admitting = store.tables.has_room(now_ms)
    try:
        return runner.run(works, retention, now_ms, admitting=admitting)
    except StoreFullError as error:
        store.rollback()
        if not store.tables.make_room(error):
            raise
    runner.reload()
    return runner.run(works, retention, now_ms, admitting=False)


def why_no_snapshots(operations: Mapping[str, Operation]) -> str:
    """Return why the open steps of these operations cannot be undone on a copy, or ""."""
    # An awaited `perform_` step changes no state, so it leaves nothing to undo.
    calling = [
        name
        for name, one in operations.items()
        if one.calls_outside and kind_of(name) is not StepKind.PIVOT
    ]
    if not calling:
        return ""
    return (
        f"its operation {calling[0]!r} makes external calls, and a snapshot cannot undo their "
        "effects"
    )


class RoundRunner:
    """Runs the rounds of one service; used from one thread.

    The actor sets `quarantine` if the service has crashed before, and `undo` while snapshots are
    being taken. It sets `announced` to the epochs that the shards have announced. Only a
    serializable service has `locks`.
    """

    batch_max = BUNDLE_MAX
    locks: LockTable | None = None

    def __init__(
        self,
        service: str,
        operations: Mapping[str, Operation],
        store: Store,
        provider: Provider | None = None,
    ) -> None:
        self.fence = Fence(store.epochs())
        self._service = service
        self.operations = operations
        self._store = store
        self._provider = provider
        self.quarantine: Quarantine | None = None
        self.undo: UndoLog | None = None
        self.announced: Mapping[int, int] = {}
        self._state_of: Callable[[RoundState], OperationState] = OperationState
        self._outcomes: list[Handled] = []
        # See `ServiceRound.undone`; of the latest round.
        self.undone: list[Command] = []
        # Each prepared step's row, request (None if a handler may have changed it) and result.
        self._prepared: LruCache[Key, tuple[Row, BaseModel | None, BaseModel | None] | None]
        self._prepared = LruCache(PREPARED_STEPS_MAX)

    @property
    def handled(self) -> int:
        """The number of finished messages in the latest round. Any thread may read this number."""
        return len(self._outcomes)

    def run(
        self, works: Iterable[Work], retention: Retention, now_ms: int, *, admitting: bool = True
    ) -> list[Handled]:
        """Handle a round, make its effects durable, and return an outcome for each message.

        Commits and rollbacks run first, but the messages of one step keep their order. `now_ms` is
        Unix time. `admitting` is False when the disk is full. Prepares are then refused, and
        performs are retried later. A round that skips its sync answers APPLIED; see `unsynced`.

        Raises:
            SupersededError: another process owns the store; nothing was done.
            DefiniteError: E_STORE_REFUSED if the store is damaged. Nothing was done.
            StoreError: the outcome is unknown; the process must exit without replying.
        """
        works = list(works)
        tables = self._store.tables
        commands = [work.command for work in works]
        may_skip = self.locks is not None and may_skip_sync(commands, self.locks)
        # Carried votes write nothing, so such a round begins its transaction only if it needs one.
        begins_late = may_skip and asks_for_few_votes(commands) and self._store.has(retention)
        if not begins_late:
            self._store.begin()
        try:
            retained = not begins_late and self._store.retain(retention)
            outcomes, this_round = self._run(
                works, now_ms, self._runs if admitting else _RUNS_DISK_FULL
            )
            epochs = self.fence.take_raised()
            if self.undo is not None:
                self.undo.add(this_round.before(self._store), now_ms)
            ending = ending_of(
                may_skip=may_skip,
                writes=retained or bool(this_round.changed) or bool(this_round.late_rollbacks),
                # A lock row that changes without its ledger row belongs to a vote or a hold.
                promises=bool(epochs or this_round.stored_locks.keys() - this_round.changed.keys()),
                only_carries=all(map(_is_carried, outcomes)),
                only_calls=bool(outcomes) and all(map(_calls_to_commit, outcomes)),
            )
            if begins_late and ending is not _NOTHING:
                self._store.begin()
            if ending in _COMMITS:
                self._store.change_late_rollbacks(this_round.late_rollbacks)
                self._store.write(
                    this_round.changed, this_round.loaded, this_round.state.writes, epochs
                )
        except BaseException:
            self._store.rollback()
            raise
        if ending in _COMMITS:
            self._store.commit(
                this_round.changed, this_round.state.writes, sync=ending is Ending.COMMIT_SYNCED
            )
        else:
            self._store.rollback()
            if ending is not _NOTHING:
                finish = tables.sync if ending is Ending.SYNC else tables.confirm
                finish()
        if self.quarantine is not None:
            self.quarantine.note_replies(outcome.reply for outcome in outcomes)
        if tables.is_synced:
            return outcomes
        return [Handled(outcome.work, not_yet_durable(outcome.reply)) for outcome in outcomes]

    def holds(self) -> Holds | None:
        return None if self.locks is None else self.locks.holds

    def open_keys(self, limit: int) -> list[Key]:
        """Return the oldest steps that await a decision. Newer ones can be read from the store."""
        return self._store.open_keys(limit=limit)

    def forget(self, keys: Iterable[Key]) -> None:
        """Evict steps from the caches, because their decision is not expected soon."""
        for key in keys:
            self._prepared.forget(key)
            self._store.forget(key)

    def why_no_snapshots(self) -> str:
        """Return why this service cannot take part in snapshots, or "" if it can."""
        return why_no_snapshots(self.operations)

    def still_open(self, keys: Iterable[Key]) -> dict[Key, Inquiry]:
        """Return those of the given steps that still await a decision, with an inquiry for each."""
        return self.inquiries(self._store.still_open(keys))

    def inquiries(self, holds: Iterable[Key]) -> dict[Key, Inquiry]:
        epochs = self.fence.epochs
        return {key: Inquiry(*key, epochs.get(partition_of(key[0]), 0)) for key in holds}

    def check_kind(self) -> None:
        """Raise E_SERVICE_DEFINITION if the store has open steps of a different kind of service."""
        held = locked_steps(self._store)
        refuse_other_kind(self._service, held, "SerializableService", "Service")

    def check_applied(self, redo: RedoReply) -> None:
        """Like `check_kind`, for the log's votes."""
        unapplied = unapplied_steps(self._store, redo)
        refuse_other_kind(self._service, unapplied, "SerializableService", "Service")

    def reload(self) -> None:
        """Reload the stored epochs, so that the retry of a failed round stores its own again."""
        self.fence = Fence(self._store.epochs())

    def _run(
        self, works: list[Work], now_ms: int, runs: Runs
    ) -> tuple[list[Handled], ServiceRound]:
        admitted, outcomes = self._admit(works)
        self._outcomes = outcomes
        this_round = ServiceRound(self._store, set(map(_key_of, admitted)), now_ms)
        self.undone = this_round.undone
        if self._store.tables.is_remote:
            self._store.expect(_requests(admitted, this_round.loaded))
        queries = []
        if StepKind.QUERY in map(kind_of, {work.command.operation for work in admitted}):
            queries = [work for work in admitted if work.command.step_kind is StepKind.QUERY]
            admitted = [work for work in admitted if work.command.step_kind is not StepKind.QUERY]
        self._handle_all(finish_first(admitted), this_round, runs)
        outcomes += (Handled(work, self._handle_query(work, this_round)) for work in queries)
        if this_round.waiting:
            outcomes[:] = [_with_call(outcome, this_round.waiting) for outcome in outcomes]
        return outcomes, this_round

    def _handle_all(self, works: list[Work], this_round: ServiceRound, runs: Runs) -> None:
        self._outcomes.extend(Handled(work, self._handle(work, this_round, runs)) for work in works)

    def _admit(self, works: list[Work]) -> tuple[list[Work], list[Handled]]:
        """Reject outdated messages. All epochs are read first, so their order does not matter."""
        epochs = self.fence.epochs
        commands = [work.command for work in works]
        partitions = partitions_in([command.transaction for command in commands])
        if list(map(epochs.get, partitions)) == [command.epoch for command in commands]:
            # Usually no message has a new epoch.
            return works, []
        for partition, epoch in self.announced.items():
            self.fence.see(partition, epoch)
        valid = []
        outcomes = []
        for partition, work in zip(partitions, works, strict=True):
            if partition >= 0:
                self.fence.see(partition, work.command.epoch)
                valid.append((partition, work))
            else:
                message = "the transaction id is invalid"
                reply = ledger.answer(
                    work.command, Status.VIOLATION, ErrorCode.INVALID_INPUT, message
                )
                outcomes.append(Handled(work, reply))
        admitted = []
        for partition, work in valid:
            if self.fence.admits(partition, work.command.epoch):
                admitted.append(work)
            else:
                outcomes.append(Handled(work, ledger.fenced(work.command)))
        return admitted, outcomes

    def _handle(self, work: Work, this_round: ServiceRound, runs: Runs) -> Reply | None:
        command = work.command
        key = (command.transaction, command.step)
        row = this_round.changed.get(key) or this_round.loaded.get(key)
        retention = self._store.retention
        action = decide(row, command, watermark_ms=retention.watermark_ms, exempt=retention.exempt)
        if work.answer is not UNASKED and action is Action.RETRY_AWAKE:
            # The transaction was deferred during the call. Without a row, its wake would repeat it.
            action = Action.RUN_PERFORM
        run = runs.get(action)
        if work.is_late_rollback:
            run = RoundRunner._rollback_again
        if run is None:
            return self._answer_from_row(action, work, row, this_round, runs)
        if row is not None and command.kind is not _PREPARE and row.step_kind is StepKind.PIVOT:
            # There is nothing to commit or undo, even if a deploy has removed the handler.
            return this_round.acknowledge(command, ledger.finished(row, command, this_round.now_ms))
        try:
            if self.quarantine is not None and self._runs_app_code(action, command, row):
                run = _unless_quarantined(self.quarantine, run)
            return self._context_of(command, this_round).run(run, self, work, row, this_round)
        except _NoOperationError as error:
            return ledger.answer(
                work.command,
                Status.ERROR,
                ErrorCode.SERVICE_ERROR,
                str(error),
                reason_code=Reason.OTHER,
            )
        except RefusedRequest as error:
            # The result cannot be stored, and a retry would produce the same result.
            return self._refuse(command, this_round, *error.args)
        except BaseException as error:
            # A failing operation must not stop the rest of its round.
            if is_fatal(error):
                raise
            return self._error_reply(work, error)

    def _handle_query(self, work: Work, this_round: ServiceRound) -> Reply | None:
        """Answer a query step, which has no ledger row. With None, its provider is called first."""
        command = work.command
        if command.kind is not _PREPARE:
            return ledger.answer(command, Status.ACK)
        if work.answer is NOT_CALLED:
            return ledger.answer(command, Status.NO, ErrorCode.LATE_PREPARE, "it was given up")
        run: _Run = RoundRunner._query
        if self.quarantine is not None:
            run = _unless_quarantined(self.quarantine, run)
        try:
            return self._context_of(command, this_round).run(run, self, work, None, this_round)
        except RefusedRequest as error:
            return ledger.answer(command, Status.NO, *error.args)
        except BaseException as error:
            if is_fatal(error):
                raise
            return self._error_reply(work, error)

    def _context_of(self, command: Command, this_round: ServiceRound) -> Context:
        return in_step(this_round.new_context(), command.transaction, self._service, command.step)

    def _query(self, work: Work, _row: Row | None, _round: ServiceRound) -> Reply | None:
        command = work.command
        operation, request = self._read(command, accepted=work.answer is not UNASKED)
        if operation.is_async and work.answer is UNASKED:
            if self._provider and not self._provider.may_begin():
                return _delayed(command, self._provider)
            return None
        store = self._store
        # Only the fake of a database has a query that reads this state.
        state = QueryState(store.value, store.sorted_keys, store.scan, self.holds())
        result = operation.start(command, state, request, work.answer)
        if isinstance(result, NotYet):
            return _not_yet(command, result)
        if isinstance(result, Refused):
            return ledger.answer(command, Status.NO, result.code, result.message)
        encoded, _ = encode_result(operation, result)
        return ledger.answer(command, Status.YES, result=encoded)

    def _error_reply(self, work: Work, error: BaseException) -> Reply | None:
        if isinstance(error, RaytxError):
            # A handler raised this error deliberately, so a traceback would add nothing.
            return error_reply(work.command, error, clipped(redact(error.message)), error.code)
        return self._failed(work, error)

    def _answer_from_row(
        self, action: Action, work: Work, row: Row | None, this_round: ServiceRound, runs: Runs
    ) -> Reply | None:
        """Answer without a handler, unless a prepare differs from its row only by new fields."""
        command = work.command
        if (
            action is Action.OTHER_REQUEST
            and row is not None
            and row.request != command.request
            and (operation := self.operations.get(command.operation))
            and this_round.new_context().run(
                extends, operation.request_codec, command.request, row.request
            )
        ):
            resent = replace(work, command=replace(command, request=row.request))
            return self._handle(resent, this_round, runs)
        return reply_for(action, row, command)

    def _runs_app_code(self, action: Action, command: Command, row: Row | None) -> bool:
        """No app code runs for a tombstone, or for a call that an operator has resolved."""
        if command.resolved and row is not None:
            return row.state is RowState.PREPARED and not self._operation_of(row).is_async
        return action is not Action.TOMBSTONE

    def _prepare(self, work: Work, row: Row | None, this_round: ServiceRound) -> Reply | None:
        command = work.command
        try:
            operation, request = self._read(command, accepted=row is not None)
        except RefusedRequest as error:
            code, message = error.args
            # The row is ASKED, so the provider may have a hold. Do not refuse the step, because the
            # hold would then never be undone.
            if row is not None:
                raise _NoOperationError(message) from None
            return self._refuse(command, this_round, code, message)
        if command.call.found_result:
            work = replace(work, answer=operation.read_result(command.call.found_result))
        if operation.asks and work.answer is UNASKED:
            return self._call_first(work, operation, row, this_round)
        if operation.is_async:
            return _vote_outside(work, operation, row, this_round)
        if command.call.is_overdue and work.answer is UNASKED:
            return ledger.answer(command, Status.ERROR, ErrorCode.TIMEOUT, OVERDUE)
        state = self._state_of(this_round.state)
        result, encoded, decoded = run_handler(operation, command, state, request, work.answer)
        if encoded is None:
            return _decline(command, result, this_round)
        row = ledger.prepared(command, encoded, this_round.now_ms, row)
        self._prepared.put(
            (row.transaction, row.step),
            (row, request if operation.request_is_frozen else None, decoded),
        )
        return this_round.vote(command, row)

    def _prepare_again(self, work: Work, row: Row | None, this_round: ServiceRound) -> Reply | None:
        """Prepare a step for which an external call may have been made."""
        assert row is not None
        self._calling_operation_of(row)
        return self._prepare(work, row, this_round)

    def _call_first(
        self, work: Work, operation: Operation, row: Row | None, this_round: ServiceRound
    ) -> Reply | None:
        """Write the ASKED row before a call, or delay the prepare while the breaker is open."""
        command = work.command
        if row is None and operation.calls_outside:
            if operation.is_async and self._provider and not self._provider.may_begin():
                return _delayed(command, self._provider)
            this_round.put(ledger.asked(command, this_round.now_ms))
            this_round.wait(replace(work, is_only=True))
        elif row is not None and _key_of(work) not in this_round.waiting:
            this_round.wait(replace(work, asked_ms=row.prepared_ms))
        return None

    def _perform(self, work: Work, _row: Row | None, this_round: ServiceRound) -> Reply | None:
        command = work.command
        try:
            operation, request = self._read(command, accepted=work.answer is not UNASKED)
        except RefusedRequest as error:
            return ledger.answer(command, Status.NO, *error.args)
        if operation.asks and work.answer is UNASKED:
            return None
        state = self._state_of(this_round.state)
        result, encoded, _ = run_handler(operation, command, state, request, work.answer)
        if encoded is not None:
            return this_round.acknowledge(
                command, ledger.performed(command, encoded, this_round.now_ms)
            )
        if isinstance(result, NotYet):
            return _not_yet(command, result)
        return ledger.answer(command, Status.NO, result.code, result.message)

    def _finish(self, work: Work, row: Row | None, this_round: ServiceRound) -> Reply | None:
        assert row is not None
        assert row.state is RowState.PREPARED, row.state
        operation = self._operation_of(row)
        if operation.is_async:
            return self._finish_outside(work, row, this_round)
        state = self._state_of(this_round.state)
        operation.finish(work.command, state, *self._request_and_result(operation, row))
        state.merge()
        return this_round.acknowledge(
            work.command, ledger.finished(row, work.command, this_round.now_ms)
        )

    def _finish_outside(self, work: Work, row: Row, this_round: ServiceRound) -> Reply | None:
        """Commit or roll back by calling an `async def` handler, then update the row.

        If an operator has resolved the step, the handler is not called, because the operator has
        done its work by hand.
        """
        command = work.command
        is_needless = command.kind is Kind.COMMIT and self._operation_of(row).commits_nothing
        if not (is_needless or self._is_done_by_hand(command, row)):
            # A rollback may carry the answer of its prepare; see `_rollback_answered`.
            if work.answer is UNASKED or (work.call and work.call.kind is _PREPARE):
                call = ledger.call_of(row, command, command.kind)
                result = row.result if row.state is RowState.PREPARED else None
                this_round.wait(replace(work, answer=UNASKED, call=call, result=result))
                return None
            if isinstance(work.answer, Refused):
                return ledger.answer(command, Status.NO, work.answer.code, work.answer.message)
            if isinstance(work.answer, NotYet):
                return _not_yet(command, work.answer)
            if work.may_arrive_late:
                call_ms_max = self._operation_of(row).call_ms_max
                first = late_requests.first_repeat(this_round.now_ms, call_ms_max)
                this_round.late_rollbacks[row.transaction, row.step] = first
        return this_round.acknowledge(command, ledger.finished(row, command, this_round.now_ms))

    def _rollback_again(
        self, work: Work, row: Row | None, this_round: ServiceRound
    ) -> Reply | None:
        """Repeat the rollback of a finished step, whose prepare may have arrived since."""
        command = work.command
        key = (command.transaction, command.step)
        repeat = self._store.late_rollbacks.get(key)
        if repeat is None:
            return ledger.ack(command, row)
        if row is None or row.request == ERASED or command.resolved:
            this_round.late_rollbacks[key] = None
            return ledger.ack(command, row)
        operation = self._operation_of(row)
        if not operation.may_arrive_late:
            raise _NoOperationError(f"rollback_{row.operation} no longer accepts None")
        if work.answer is UNASKED:
            this_round.wait(replace(work, call=ledger.call_of(row, command, Kind.ROLLBACK)))
            return None
        following = late_requests.next_repeat(repeat, this_round.now_ms, operation.call_ms_max)
        this_round.late_rollbacks[key] = following
        return ledger.ack(command, row)

    def _rollback_asked(
        self, work: Work, row: Row | None, this_round: ServiceRound
    ) -> Reply | None:
        """Roll back a prepare for which `ask_x` may have had an external effect.

        `ask_x` is called again to find out what happened. The prepare and rollback handlers then
        run to undo the effect. If an operator has resolved the step, no handler runs, because the
        effect was undone by hand and nothing is held locally yet.

        A provider's prepare is called again in the same way, if its rollback needs the result.
        """
        assert row is not None
        command = work.command
        if self._is_done_by_hand(command, row) or work.answer is NOT_CALLED:
            return this_round.acknowledge(command, ledger.finished(row, command, this_round.now_ms))
        operation = self._calling_operation_of(row)
        if operation.is_async and not operation.needs_result:
            return self._finish_outside(work, row, this_round)
        call = ledger.call_of(row, command)
        if work.answer is UNASKED:
            this_round.wait(replace(work, call=call, asked_ms=row.prepared_ms))
            return None
        return self._rollback_answered(work, operation, row, this_round)

    def _rollback_answered(
        self, work: Work, operation: Operation, row: Row, this_round: ServiceRound
    ) -> Reply | None:
        """Continue the rollback of an ASKED row with the answer of the repeated call."""
        command = work.command
        call = ledger.call_of(row, command)
        state = self._state_of(this_round.state)
        request = operation.read_stored_request(row.request)
        result = operation.start(call, state, request, work.answer)
        if isinstance(result, NotYet):
            message = f"the external operation has not finished yet: {result.reason}"
            code = ErrorCode.SERVICE_UNAVAILABLE
            wait_ms = result.retry_after_ms
            return ledger.answer(command, Status.NOT_YET, code, message, retry_after_ms=wait_ms)
        if isinstance(result, Refused):
            return this_round.acknowledge(
                command, ledger.refused(call, result.code, result.message, this_round.now_ms)
            )
        if operation.is_async:
            # Store the result, so that no prepare follows the first call of the rollback.
            row = ledger.prepared(call, encode_result(operation, result)[0], this_round.now_ms, row)
            this_round.put(row)
            return self._finish_outside(work, row, this_round)
        try:
            encoded, decoded = encode_result(operation, result)
        except RefusedRequest:
            # The row is rolled back immediately, so its result is never read.
            encoded = b""
            decoded = None
        prepared = ledger.prepared(call, encoded, this_round.now_ms)
        operation.finish(command, state, request, result if decoded is None else decoded)
        state.merge()
        return this_round.acknowledge(
            command, ledger.finished(prepared, command, this_round.now_ms)
        )

    def _is_done_by_hand(self, command: Command, row: Row) -> bool:
        operation = self.operations.get(row.operation) if command.resolved else None
        return command.resolved and not (operation and operation.hears_of_resolutions)

    def _operation_of(self, row: Row) -> Operation:
        operation = self.operations.get(row.operation)
        if operation is None or not operation.prepares:
            raise _NoOperationError(
                f"service {self._service!r} no longer has the operation {row.operation!r}: deploy "
                "a version that has it"
            )
        return operation

    def _calling_operation_of(self, row: Row) -> Operation:
        """Return an ASKED row's operation, which must still make the call that can undo it."""
        operation = self._operation_of(row)
        if not operation.calls_outside:
            raise _NoOperationError(
                f"service {self._service!r}: {row.operation!r} no longer makes external calls: "
                "deploy a version that does"
            )
        return operation

    def _request_and_result(self, operation: Operation, row: Row) -> tuple[BaseModel, BaseModel]:
        """Return a prepared step's request and result, using the cache if the row is unchanged."""
        key = (row.transaction, row.step)
        request = None
        result = None
        prepared = self._prepared.get(key, None)
        if prepared is not None:
            self._prepared.forget(key)
            if prepared[0] is row:
                _, request, result = prepared
        return (request or operation.read_stored_request(row.request)), (
            result or operation.read_result(row.result)
        )

    def _leave_tombstone(self, work: Work, _row: Row | None, this_round: ServiceRound) -> Reply:
        return this_round.acknowledge(
            work.command, ledger.tombstone(work.command, this_round.now_ms)
        )

    def _refuse_disk_full(self, work: Work, _row: Row | None, _round: ServiceRound) -> Reply:
        """Refuse new work. The step holds nothing, and there is no space for its ledger row."""
        status = Status.NO if work.command.kind is Kind.PREPARE else Status.ERROR
        message = f"the disk of service {self._service!r} is full: free some space"
        return ledger.answer(work.command, status, ErrorCode.DISK_FULL, message)

    def _read(self, command: Command, *, accepted: bool) -> tuple[Operation, BaseModel]:
        operation = self.operations.get(command.operation)
        if operation is None or operation.prepares is not (command.kind is _PREPARE):
            message = (
                f"service {self._service!r} has no operation {command.operation!r} "
                f"to {command.kind.name.lower()}"
            )
            if command.kind is Kind.PERFORM:
                raise _NoOperationError(message)
            raise RefusedRequest(ErrorCode.SERVICE_DEFINITION, message)
        return operation, read_request(operation, command, accepted=accepted)

    def _refuse(self, command: Command, this_round: ServiceRound, code: str, message: str) -> Reply:
        """Refuse a request or result that does not fit the service's code."""
        key = (command.transaction, command.step)
        # Replace an ASKED row, because its external effect has been undone.
        has_row = key in this_round.changed or key in this_round.loaded
        if command.kind is Kind.PREPARE and (has_row or stores_misfit(command, code)):
            return this_round.vote(
                command, ledger.refused(command, code, message, this_round.now_ms)
            )
        return ledger.answer(command, Status.NO, code, message)

    def _failed(self, work: Work, error: BaseException) -> Reply:
        command = work.command
        operation = self.operations.get(command.operation)
        handler = getattr(operation, command.kind.name.lower(), getattr(operation, "run", None))
        message = log_failure(self._service, command, error, handler)
        return error_reply(command, error, message)

    # The method for each action. The ledger alone answers those that are not listed.
    _runs: ClassVar[Runs] = {
        Action.RUN_PREPARE: _prepare,
        Action.ASK_AGAIN: _prepare_again,
        Action.UNDO_ASKED: _rollback_asked,
        Action.RUN_PERFORM: _perform,
        Action.RUN_COMMIT: _finish,
        Action.RUN_ROLLBACK: _finish,
        Action.TOMBSTONE: _leave_tombstone,
    }


class _NoOperationError(Exception):
    """The message is retried, because a later deployment may add the missing operation."""


# The first argument is the `RoundRunner`.
_Run = Callable[[Any, Work, "Row | None", ServiceRound], "Reply | None"]
Runs = Mapping[Action, _Run]
# The methods that run while the disk is full.
_RUNS_DISK_FULL: Final[Runs] = {
    **RoundRunner._runs,  # noqa: SLF001 - the table of this class's own methods
    Action.RUN_PREPARE: RoundRunner._refuse_disk_full,  # noqa: SLF001
    Action.ASK_AGAIN: RoundRunner._refuse_disk_full,  # noqa: SLF001
    Action.RUN_PERFORM: RoundRunner._refuse_disk_full,  # noqa: SLF001
}


def _unless_quarantined(quarantine: Quarantine, run: _Run) -> _Run:
    """Wrap a method so that it refuses quarantined steps.

    A refusal aborts an undecided transaction. After the decision, a refusal parks the step.

    The refusal changes no row. An ASKED row remains, so that the rollback undoes the external
    effect.
    """

    def guarded(
        runner: RoundRunner, work: Work, row: Row | None, this_round: ServiceRound
    ) -> Reply | None:
        mark = crash_mark_of(work.command)
        if why := quarantine.refusal(mark):
            return ledger.answer(work.command, Status.NO, ErrorCode.QUARANTINED, why)
        return quarantine.run(MarkSlot.ROUNDS, mark, run, runner, work, row, this_round)

    return guarded


def _requests(works: Iterable[Work], rows: Mapping[Key, Row]) -> Iterator[bytes]:
    """Return each message's request. For a commit or rollback, read the request from its row."""
    for work in works:
        row = rows.get((work.command.transaction, work.command.step))
        yield work.command.request if row is None else row.request


def _is_carried(outcome: Handled) -> bool:
    return outcome.reply is not None and bool(outcome.reply.carried)


def _calls_to_commit(outcome: Handled) -> bool:
    return outcome.reply is None and outcome.work.command.kind is Kind.COMMIT


def _with_call(outcome: Handled, waiting: Mapping[Key, Work]) -> Handled:
    command = outcome.work.command
    peer = outcome.work.peer
    found = waiting.get((command.transaction, command.step))
    if outcome.reply is not None or found is None or found.command.kind is not command.kind:
        return outcome
    return Handled(replace(found, command=command, peer=peer), None)


def _vote_outside(
    work: Work, operation: Operation, row: Row | None, this_round: ServiceRound
) -> Reply:
    """Turn the return value of an `async def prepare_x` into a vote.

    A no vote leaves the row ASKED if there may be an external effect, so that the rollback undoes
    it. The effect may come from an earlier call, from a subflow's child, or from this call if its
    result cannot be stored.
    """
    command = work.command
    result = work.answer
    if isinstance(result, NotYet):
        return _not_yet(command, result)
    if isinstance(result, Refused):
        # A pivot's refusal is final, or a late copy of the message would make the call after all.
        # So is one that leaves a rollback without the result that it needs.
        is_final = work.is_only or operation.kind is StepKind.PIVOT or operation.needs_result
        if not is_final or isinstance(result, UnfinishedAbort):
            return ledger.answer(command, Status.NO, result.code, result.message)
        return this_round.vote(
            command, ledger.refused(command, result.code, result.message, this_round.now_ms)
        )
    try:
        encoded, _ = encode_result(operation, result)
    except RefusedRequest as error:
        return ledger.answer(command, Status.NO, *error.args)
    return this_round.vote(command, ledger.prepared(command, encoded, this_round.now_ms, row))


def _delayed(command: Command, provider: Provider) -> Reply:
    """Let a new prepare wait for an open circuit breaker, or refuse it without a ledger row."""
    problem = clipped(provider.problem)
    # Never refuse the first attempt, because a simultaneous probe may be about to succeed.
    is_refused = command.attempt > 1 and provider.is_down()
    return ledger.answer(
        command,
        Status.NO if is_refused else Status.NOT_YET,
        ErrorCode.UNAVAILABLE,
        problem,
        retry_after_ms=provider.retry_after_ms,
    )


def _decline(command: Command, result: NotYet | Refused, this_round: ServiceRound) -> Reply:
    if isinstance(result, NotYet):
        return _not_yet(command, result)
    row = ledger.refused(command, result.code, result.message, this_round.now_ms)
    return this_round.vote(command, row)


def _not_yet(command: Command, reply: NotYet) -> Reply:
    code = str(reply.code) if isinstance(reply, ChildReport) else ""
    return ledger.answer(
        command, Status.NOT_YET, code, reply.reason, retry_after_ms=reply.retry_after_ms
    )
