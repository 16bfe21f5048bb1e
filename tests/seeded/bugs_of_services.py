"""Bugs in a service: ledger table, fencing, store, locks, external calls and retention."""

from __future__ import annotations

from typing import Final

from raytx.actors.runtime.steps.ledger import Action, RowState
from raytx.wire.messages import Kind
from seeded.patching import Bug, Cell, Edit

_ROUND_RUNNER = "raytx.actors.runtime.rounds.round_runner:RoundRunner"
_MEMORY_TABLES = "raytx.storage.memory.tables:MemoryTables"
_STORE = "raytx.actors.runtime.stored_state.store:Store"
_INQUIRER = "raytx.actors.runtime.inquiries.inquirer:Inquirer"
_PARTICIPANT_ACTOR = "raytx.actors.runtime.participant_actor:ParticipantActor"
_SERVICE_ACTOR = "raytx.actors.runtime.service_actor:ServiceActor"
_ASYNC_CALLS = "raytx.actors.runtime.providers.async_calls:AsyncCalls"
_KEYS_USED = "raytx.actors.runtime.locking.keys_used:KeysUsed"
_SERIALIZABLE_RUNNER = "raytx.actors.runtime.locking.runner:SerializableRunner"
_LOCK_TABLE = "raytx.actors.runtime.steps.locks:LockTable"
_VIEW = "raytx.actors.runtime.queries.views:View"
_OPERATION = "raytx.actors.runtime.handlers.operation:Operation"

SERVICES: Final = (
    Bug(
        "no tombstone",
        "a rollback without a row leaves none: the late prepare is never undone",
        (Cell(None, Kind.ROLLBACK, Action.ACK),),
    ),
    Bug(
        "late prepare runs",
        "a prepare that comes after its rollback is run",
        (Cell(RowState.ROLLED_BACK, Kind.PREPARE, Action.RUN_PREPARE),),
    ),
    Bug(
        "tombstone deleted on a duplicate",
        "a late prepare removes the tombstone: the next one is run",
        (
            Edit(
                f"{_ROUND_RUNNER}._handle",
                "retention = self._store.retention",
                "retention = self._store.retention\n"
                "    row = None if vars(self).pop(str(key), False) else row",
            ),
            Edit(
                f"{_ROUND_RUNNER}._handle",
                "if run is None:",
                "if action is Action.LATE_PREPARE:\n"
                "        vars(self)[str(key)] = True\n"
                "    if run is None:",
            ),
        ),
    ),
    Bug(
        "duplicate prepare runs again",
        "a repeated prepare is not answered from the row",
        (Cell(RowState.PREPARED, Kind.PREPARE, Action.RUN_PREPARE),),
    ),
    Bug(
        "a new attempt is a new prepare",
        "rows are looked up by attempt",
        (
            Edit(
                f"{_ROUND_RUNNER}._handle",
                "row = this_round.changed.get(key) or this_round.loaded.get(key)",
                "row = this_round.changed.get(key) or this_round.loaded.get(key)\n"
                "    row = None if row and command.kind is Kind.PREPARE and row.attempts < "
                "command.attempt else row",
            ),
        ),
    ),
    Bug(
        "commit acknowledged without effect",
        "a commit of a prepared row is answered and not done",
        (Cell(RowState.PREPARED, Kind.COMMIT, Action.ACK),),
    ),
    Bug(
        "rollback acknowledged without effect",
        "a rollback of a prepared row is answered and not done",
        (Cell(RowState.PREPARED, Kind.ROLLBACK, Action.ACK),),
    ),
    Bug(
        "commit runs again",
        "a repeated commit is done once more",
        (
            Cell(RowState.COMMITTED, Kind.COMMIT, Action.RUN_COMMIT),
            Edit(
                f"{_ROUND_RUNNER}._finish", "assert row.state is RowState.PREPARED, row.state", ""
            ),
        ),
    ),
    Bug(
        "rollback runs again",
        "a repeated rollback is done once more",
        (
            Cell(RowState.ROLLED_BACK, Kind.ROLLBACK, Action.RUN_ROLLBACK),
            Edit(
                f"{_ROUND_RUNNER}._finish", "assert row.state is RowState.PREPARED, row.state", ""
            ),
        ),
    ),
    Bug(
        "perform runs again",
        "a repeated perform is done once more",
        (Cell(RowState.DONE, Kind.PERFORM, Action.RUN_PERFORM),),
    ),
    Bug(
        "NotYet recorded as a refusal",
        "NotYet becomes a durable refusal instead of being tried again",
        (
            Edit(
                "raytx.actors.runtime.rounds.round_runner:_decline",
                "return _not_yet(command, result)",
                'return this_round.vote(command, ledger.refused(command, "NOT_YET", result.reason, '
                "this_round.now_ms))",
            ),
        ),
        "trip",
    ),
    Bug(
        "a refusal keeps what it wrote",
        "the write-set of a handler that refused is applied",
        (
            Edit(
                "raytx.actors.runtime.handlers.invocation:run_handler",
                "return result, None, None",
                "state.merge(); return result, None, None",
            ),
        ),
        "trip",
    ),
    Bug(
        "epochs are kept in memory only",
        "a restarted service has forgotten which epochs it has seen",
        (
            Edit(
                f"{_ROUND_RUNNER}.run",
                "self._store.write(this_round.changed, this_round.loaded, "
                "this_round.state.writes, epochs)",
                "self._store.write(this_round.changed, this_round.loaded, "
                "this_round.state.writes, {})",
            ),
        ),
    ),
    Bug(
        "two processes write one store",
        "a service does not check whether a successor has opened its store",
        (
            Edit(
                f"{_MEMORY_TABLES}.confirm", "!= self.epoch", '!= self.epoch and self.name == "log"'
            ),
        ),
    ),
    Bug(
        "a service replies before its sync",
        "rows are answered before they are synced",
        (Edit(f"{_MEMORY_TABLES}.commit", "entry, sync=sync", 'entry, sync=self.name == "log"'),),
    ),
    Bug(
        "a service opens without a sync",
        "answers use what an earlier process wrote and did not sync",
        (
            Edit(
                f"{_MEMORY_TABLES}.__init__",
                "journal.commit(",
                'self.name == "log" and journal.commit(',
            ),
        ),
        "blackout",
    ),
    Bug(
        "state without its rows",
        "the state of a round is durable, its ledger rows are not",
        (
            Edit(
                f"{_STORE}.write",
                "ServiceChanges(new, voted, changed,",
                "ServiceChanges([], [], [],",
            ),
        ),
    ),
    Bug(
        "a service rolls back a prepared step on its own",
        "a step that is in doubt for too long is rolled back instead of asked about",
        (
            Edit(
                f"{_INQUIRER}._inquire",
                "self._parts.meter.inquiries += len(held)",
                "from raytx.wire.messages import Command, Kind; "
                "self._parts.obey([CommandBundle(1, '', '', [\n"
                "    Command(*key, Kind.ROLLBACK, 0, one.epoch, '') for key, one in "
                "held.items()\n"
                "])])",
            ),
        ),
    ),
    Bug(
        "an answer is used after the rollback",
        "the row is not read again when the asynchronous part has answered",
        (
            Edit(
                f"{_ROUND_RUNNER}._handle",
                "run = runs.get(action)",
                "if work.answer is not UNASKED:\n"
                "        action = Action.RUN_PREPARE if command.kind is Kind.PREPARE else "
                "Action.RUN_PERFORM\n"
                "    run = runs.get(action)",
            ),
        ),
        "trip",
    ),
    Bug(
        "every repeat of a call to the outside prepares",
        "each message that waited for the asynchronous part runs the prepare again",
        (
            Edit(
                f"{_ROUND_RUNNER}._handle",
                "run = runs.get(action)",
                "if work.answer is not UNASKED and action is Action.STORED_VOTE:\n"
                "        action = Action.RUN_PREPARE\n"
                "    run = runs.get(action)",
            ),
        ),
        "trip",
    ),
    Bug(
        "a service acknowledges before its commit",
        "commits are acknowledged when they arrive, before anything is durable",
        (
            Edit(
                f"{_SERVICE_ACTOR}._start_round",
                "retention = self._retention",
                "retention = self._retention\n"
                "    from raytx.actors.runtime.steps.ledger import answer\n"
                "    self._deliver([Handled(work, answer(work.command, Status.ACK, '', ''))\n"
                "                   for work in works if work.command.kind is Kind.COMMIT])",
            ),
        ),
    ),
    Bug(
        "what arrives during a round is forgotten",
        "messages that arrive during a round wait until another message comes",
        (Edit(f"{_SERVICE_ACTOR}._finish_round", "if self._pending:", "if False:"),),
    ),
    Bug(
        "only one sender gets its replies",
        "the replies of a round go to the first of its senders",
        (
            Edit(
                f"{_PARTICIPANT_ACTOR}._send",
                "for peer, replies in by_peer.items():",
                "for peer, replies in list(by_peer.items())[:1]:",
            ),
        ),
    ),
    Bug(
        "a failed commit does not end the process",
        "a service goes on after a commit whose outcome is unknown",
        (Edit(f"{_PARTICIPANT_ACTOR}._failed", "self._exit(error)", "return"),),
    ),
    Bug(
        "a restarted service does not ask",
        "a service that was restarted never asks about what it had prepared before",
        (
            Edit(
                f"{_SERVICE_ACTOR}._open_steps",
                "self._in_doubt.add_recovered(held, _in_ms(self._monotonic_s()))",
                "pass",
            ),
        ),
    ),
    Bug(
        "an idle service does not ask",
        "a service whose last round has ended asks about nothing before the next one",
        (
            Edit(
                f"{_SERVICE_ACTOR}._attend_waiting",
                "if not (self._running or self._in_doubt or self._async_calls):",
                "if not self._running:",
            ),
        ),
    ),
    Bug(
        "a call to the outside leaves no row",
        "no durable row says that a system outside was called: its rollback undoes nothing",
        (
            Edit(
                f"{_ROUND_RUNNER}._call_first",
                "if row is None and operation.calls_outside:",
                "if False:",
            ),
        ),
        "trip",
    ),
    Bug(
        "a rollback ignores the call to the outside",
        "a step with a call to the outside is rolled back as if it had never arrived",
        (Cell(RowState.ASKED, Kind.ROLLBACK, Action.TOMBSTONE),),
        "trip",
    ),
    Bug(
        "a rollback keeps the result of the call to the outside",
        "the result of the call is kept, and not undone",
        (
            Edit(
                f"{_ROUND_RUNNER}._rollback_answered",
                "operation.finish(command, state, request, result if decoded is None else decoded)",
                "pass",
            ),
        ),
        "trip",
    ),
    Bug(
        "an unknown effect is undone once",
        "an authorization that arrives after its void is held for ever",
        (Edit(f"{_ASYNC_CALLS}._undo_unknown", "if is_final:", "if True:"),),
        "purchase",
    ),
    Bug(
        "a refusal is final though an earlier call may have authorized",
        "the row says that nothing is held, so that nothing is undone",
        (
            Edit(
                "raytx.actors.runtime.rounds.round_runner:_vote_outside",
                "work.is_only or operation.kind is StepKind.PIVOT or operation.needs_result",
                "True",
            ),
        ),
        "purchase",
    ),
    Bug(
        "exempt rows are purged",
        "rows of transactions that are open below the watermark are purged",
        (Edit(f"{_STORE}.retain", "), kept)", "), ())"),),
        "trip",
    ),
    Bug(
        "the watermark is the sender's clock",
        "a service purges everything older than the newest transaction that it has seen",
        (
            Edit(
                f"{_STORE}.retain",
                "retention.exempt)",
                'retention.exempt).joined(int(self.tables.newest_transaction()[:12] or "0", '
                "16), ())",
            ),
        ),
    ),
    Bug(
        "a service stays busy after a round",
        "calls without results are held, so that the shard cannot send",
        (Edit(f"{_SERVICE_ACTOR}._finish_round", "self._server.idle()", ""),),
        "providers",
    ),
    Bug(
        "a message that races with a provider's answer is dropped",
        "its sender gets no reply until it retries",
        (Edit(f"{_SERVICE_ACTOR}._deliver", "self._pending.append(work)", "pass"),),
        "providers",
    ),
    Bug(
        "reads take no lock",
        "a writer changes a key that an undecided transaction has read",
        (Edit(f"{_KEYS_USED}.needs", "in reads if key not in writes}", "in ()}"),),
        "generated",
    ),
    Bug(
        "a refusal does not wait for locks",
        "a step is refused because of a value that a decided transaction has replaced",
        (
            Edit(
                f"{_SERIALIZABLE_RUNNER}._transact",
                "needs = used.needs()",
                "needs = NOTHING if isinstance(result, Refused) else used.needs()",
            ),
        ),
        "generated",
    ),
    Bug(
        "locks are not rebuilt",
        "a restarted service has forgotten its locks",
        (Edit(f"{_STORE}.stored_lock_rows", "return found", "return []"),),
        "generated",
    ),
    Bug(
        "a step sees the writes of another execution",
        "the buffered writes of a superseded execution stay",
        (
            Edit(
                f"{_LOCK_TABLE}.supersede",
                "replace(entry.granted, writes={}, ",
                "replace(entry.granted, ",
            ),
        ),
        "generated",
    ),
    Bug(
        "wounds are not repeated",
        "a lost wound leaves a deadlock",
        (Edit(f"{_SERVICE_ACTOR}._attend_waiting", "self._wounds.repeat()", "pass"),),
        "generated",
    ),
    Bug(
        "a view lacks decided commits",
        "a snapshot misses commits that are decided but not applied",
        (Edit(f"{_VIEW}.__init__", "in position.committing", "in ()"),),
        "generated",
    ),
    Bug(
        "services keep asking about sleepers",
        "a hold is asked about for as long as its flow sleeps",
        (Edit(f"{_INQUIRER}._let_sleep", "self._in_doubt.remove(key)", "pass"),),
        "generated",
    ),
    Bug(
        "a commit applies its rows in reverse",
        "an earlier step's write replaces a later one's",
        (
            Edit(
                f"{_SERIALIZABLE_RUNNER}._write_commit",
                "this_round.state.writes.update(applied(changes, this_round.state.value))",
                "[this_round.state.writes.update(one.writes) for one in reversed(rows)]",
            ),
        ),
        "generated",
    ),
    Bug(
        "the second void repeats the key of the first",
        "the provider ignores it, so an authorization that arrives between them stays",
        (
            Edit(
                f"{_OPERATION}.call_external",
                ".of(command, undoes_unknown=unknown)",
                ".of(command)",
            ),
        ),
        "purchase",
    ),
    Bug(
        "an unknown effect is not passed to the rollback handler",
        "nothing voids an authorization whose response was lost",
        (
            Edit(
                f"{_OPERATION}.call_external",
                "commits = command.kind is Kind.COMMIT",
                "commits = command.kind is Kind.COMMIT\n    if unknown:\n        return None",
            ),
        ),
        "purchase",
    ),
    Bug(
        "the second void comes a little early",
        "an authorization that takes almost `call_ms_max` arrives after it",
        (Edit(f"{_ASYNC_CALLS}._undo_unknown", "call_ms_max / 1_000", "call_ms_max / 1_100"),),
        "purchase",
    ),
    Bug(
        "an async commit runs the rollback handler",
        "the money of a committed order is released instead of captured",
        (
            Edit(
                f"{_OPERATION}.call_external", "self._finisher(command)(call", "self.rollback(call"
            ),
        ),
        "purchase",
    ),
    Bug(
        "the answer to an inquiry does not raise the stamp",
        "a snapshot shows a commit at one service and misses it at another",
        (
            Edit(
                f"{_PARTICIPANT_ACTOR}._obey",
                "self._note(bundle, decided)",
                "self._note(bundle, [])",
            ),
        ),
        "locking order",
    ),
)
