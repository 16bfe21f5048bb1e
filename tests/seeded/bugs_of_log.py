"""Bugs in the transaction log. Those with the workload "log" test the conformance suite."""

from __future__ import annotations

from typing import Final

from seeded.patching import Bug, Edit

_LOG_STORE = "raytx.orchestrator.transaction_log.store:LogStore"
_APPEND_GROUP = "raytx.orchestrator.transaction_log.append:AppendGroup"
_RECOVERY = "raytx.orchestrator.core.recovery.recovery:Recovery"
_LOG_CONTENTS = "raytx.storage.memory.log_tables:LogContents"
_WATERMARK = "raytx.orchestrator.transaction_log.watermark:Watermark"
_MEMORY_TABLES = "raytx.storage.memory.tables:MemoryTables"
_LOG_WRITER = "raytx.orchestrator.transaction_log.group_commit:LogWriter"
_LOG_PROCESS = "raytx.orchestrator.transaction_log.actor:LogProcess"

LOG: Final = (
    Bug(
        "decided transactions are not recovered",
        "recovery looks for undecided transactions only",
        (
            Edit(
                f"{_LOG_STORE}._take",
                "partition in asked",
                "partition in asked and not transaction.decided",
            ),
        ),
    ),
    Bug(
        "resolved steps are not recovered",
        "an ended transaction is not recovered, though a ledger does not agree yet",
        (Edit(f"{_LOG_STORE}._take", "self._open | self._unsettled", "self._open"),),
        "trip",
    ),
    Bug(
        "no epoch check at the log",
        "appends of a fenced shard are stored",
        (
            Edit(
                f"{_APPEND_GROUP}.apply",
                " or owner.epoch != epoch or owner.incarnation != incarnation",
                "",
            ),
        ),
    ),
    Bug(
        "epoch not raised at takeover",
        "a successor gets the epoch of its predecessor",
        (Edit(f"{_LOG_STORE}._new_owners", "owner.epoch + 1", "owner.epoch or 1"),),
    ),
    Bug(
        "fingerprint ignored at the log",
        "a submit with the same key and another input gets the outcome of the first",
        (
            Edit(f"{_APPEND_GROUP}._bound_elsewhere", "BOUND if fits else", "BOUND if True else"),
            Edit(f"{_RECOVERY}.fitting", "subscriber.fits(stored.begun.fingerprint) or", "True or"),
        ),
    ),
    Bug(
        "the key of an aborted transaction is free again",
        "a key whose transaction was aborted is bound to a new one",
        (
            Edit(
                f"{_APPEND_GROUP}._bind",
                "if bound is not None:",
                "if bound is not None and self._load(bound).state is not TransactionState.ABORTED:",
            ),
        ),
    ),
    Bug(
        "a cancel does not bind its key",
        "a submit that was overtaken by its cancel runs",
        (
            Edit(
                f"{_APPEND_GROUP}._store_begun",
                "self._changes.keys.append(",
                "record.flow and self._changes.keys.append(",
            ),
        ),
    ),
    Bug(
        "an old append is processed",
        "an append that a later one has overtaken is processed",
        (Edit(f"{_LOG_STORE}._is_fresh", "if request.sequence <= last:", "if False:"),),
    ),
    Bug(
        "compaction loses a decision",
        "a decided transaction is forgotten before it has ended",
        (
            Edit(
                f"{_LOG_CONTENTS}.expired",
                "stored.ended_ms < watermark_ms and not _must_be_kept(stored)",
                "stored.decided",
            ),
        ),
        "trip",
    ),
    Bug(
        "the watermark passes what is open",
        "the watermark rises above transactions that have not ended",
        (
            Edit(f"{_WATERMARK}.advance", "if holding is not None:", "if False:"),
            Edit(f"{_WATERMARK}._exempt_below", "return sorted(", "return [] and sorted("),
        ),
    ),
    Bug(
        "no transaction is exempt",
        "the list of open transactions below the watermark is not published",
        (Edit(f"{_WATERMARK}._exempt_below", "return sorted(", "return [] and sorted("),),
        "trip",
    ),
    Bug(
        "the log answers before its sync",
        "appends are answered before they are synced",
        (
            Edit(
                f"{_MEMORY_TABLES}.commit",
                "entry, sync=sync",
                'entry, sync=sync and self.name != "log"',
            ),
        ),
    ),
    Bug(
        "two processes write one log",
        "the log does not check whether a successor has opened its file",
        (
            Edit(
                f"{_MEMORY_TABLES}.confirm", "!= self.epoch", '!= self.epoch and self.name != "log"'
            ),
        ),
    ),
    Bug(
        "real log: no epoch check",
        "appends of a fenced shard are stored",
        (
            Edit(
                f"{_APPEND_GROUP}.apply",
                " or owner.epoch != epoch or owner.incarnation != incarnation",
                "",
            ),
        ),
        "log",
    ),
    Bug(
        "real log: epoch not raised",
        "a successor gets the epoch of its predecessor",
        (Edit(f"{_LOG_STORE}._new_owners", "owner.epoch + 1", "owner.epoch or 1"),),
        "log",
    ),
    Bug(
        "real log: the second decision wins",
        "a later decision replaces the first",
        (Edit(f"{_APPEND_GROUP}._decided", "if transaction.decided is None:", "if True:"),),
        "log",
    ),
    Bug(
        "real log: fingerprint ignored",
        "a submit with the same key and another input joins the first",
        (Edit(f"{_APPEND_GROUP}._bound_elsewhere", "BOUND if fits else", "BOUND if True else"),),
        "log",
    ),
    Bug(
        "real log: a cancel does not bind its key",
        "the key of a cancel is free again after its append group",
        (
            Edit(
                f"{_APPEND_GROUP}._store_begun",
                "self._changes.keys.append(",
                "record.flow and self._changes.keys.append(",
            ),
        ),
        "log",
    ),
    Bug(
        "real log: an old append is processed",
        "an append that a later one has overtaken is processed",
        (Edit(f"{_LOG_STORE}._is_fresh", "if request.sequence <= last:", "if False:"),),
        "log",
    ),
    Bug(
        "real log: sequences in memory only",
        "after a restart the log processes an append again",
        (Edit(f"{_LOG_STORE}._append", "self._save_sequences(requests, changes)", "pass"),),
        "log",
    ),
    Bug(
        "real log: Begun of an old epoch",
        "an id may be of any epoch",
        (Edit(f"{_APPEND_GROUP}._begins_now", "return epoch_of(", "return True or epoch_of("),),
        "log",
    ),
    Bug(
        "real log: Ended without a decision",
        "a transaction may end undecided",
        (
            Edit(
                f"{_APPEND_GROUP}._end",
                "if transaction.decided is None: return UNKNOWN",
                "if transaction.decided is None:\n        return STORED",
            ),
        ),
        "log",
    ),
    Bug(
        "real log: a decision is not read back",
        "a restarted log has forgotten what was decided and has not ended",
        (
            Edit(
                f"{_LOG_STORE}._load",
                "self._index = TimeIndex()",
                "self._index = TimeIndex()\n"
                "    for transaction in self._open.values():\n"
                "        transaction.decided = None",
            ),
        ),
        "log",
    ),
    Bug(
        "real log: resolved against the decision",
        "the log does not compare a resolution with its decision",
        (
            Edit(
                f"{_APPEND_GROUP}._may_resolve",
                "transaction.decided.decision is record.decision",
                "True",
            ),
        ),
        "log",
    ),
    Bug(
        "real log: a resolution is not read back",
        "a restarted log has forgotten what was resolved",
        (
            Edit(
                f"{_LOG_STORE}._load",
                "self._index = TimeIndex()",
                "self._index = TimeIndex()\n"
                "    for transaction in self._open.values():\n"
                "        transaction.resolved = None",
            ),
        ),
        "log",
    ),
    Bug(
        "the log does not start the next group",
        "appends that arrived during a commit wait for another call",
        (Edit(f"{_LOG_WRITER}._answer", "self._start_next()", ""),),
    ),
    Bug(
        "a group's replies go to the wrong appends",
        "a shard gets the results of another append",
        (Edit(f"{_LOG_WRITER}.append", "waiting.append(future)", "waiting.insert(0, future)"),),
    ),
    Bug(
        "an early event does not wake its flow",
        "a wait is not due although its event has arrived",
        (Edit(f"{_APPEND_GROUP}._sleep", "wake_ms = WAKE_SIGNALLED", "pass"),),
        "generated",
    ),
    Bug(
        "a wake ignores the event",
        "the flow sees a timeout instead of its event",
        (Edit(f"{_APPEND_GROUP}._wake", "by_event=by_event", "by_event=False"),),
        "generated",
    ),
    Bug(
        "a repeated wake is refused",
        "a shard that lost the first answer never resumes the flow",
        (Edit(f"{_APPEND_GROUP}._wake", "if is_repeat else", "if False else"),),
        "generated",
    ),
    Bug(
        "a woken flow is not exempt",
        "services purge the rows of a flow that is older than the watermark",
        (
            Edit(
                f"{_WATERMARK}._exempt_below",
                "if txn < oldest",
                "if txn < oldest and not (txn in self._open and self._open[txn].has_slept)",
            ),
        ),
        "generated",
    ),
    Bug(
        "a repeated stage is stored twice",
        "a replay sees the stage twice",
        (Edit(f"{_APPEND_GROUP}._stage", "if record.number < transaction.stages:", "if False:"),),
        "generated",
    ),
    Bug(
        "a cancelled sleeper sleeps on",
        "a decision does not make a sleeper due",
        (
            Edit(
                f"{_APPEND_GROUP}._decided",
                "self._make_due(record.transaction, WAKE_CANCELLED)",
                "pass",
            ),
        ),
        "generated",
    ),
    Bug(
        "another body of an event is accepted",
        "a second body is not reported as a conflict",
        (Edit(f"{_APPEND_GROUP}._store_event", "if is_repeat else", "if True else"),),
        "generated",
    ),
    Bug(
        "an event is accepted after its timeout",
        "the sender is told that an event arrived which no wait gets",
        (
            Edit(
                "raytx.orchestrator.transaction_log.append:untimely_answer",
                "if _is_late(flow, event):",
                "if False:",
            ),
        ),
        "generated",
    ),
    Bug(
        "a load ignores idempotency keys",
        "a lookup of a transaction that has ended finds nothing",
        (Edit(f"{_LOG_PROCESS}.load", "*bound.values()", ""),),
    ),
    Bug(
        "a load refuses one large transaction",
        "the shard cannot ask for less, and never gets it",
        (Edit(f"{_LOG_PROCESS}.load", "len(ids) > 1 and", ""),),
    ),
)
