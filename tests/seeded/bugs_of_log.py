"""Bugs in the transaction log's rules or in its memory engine."""

from __future__ import annotations

from typing import Final

from seeded.patching import Bug, Edit

_BATCH = "raytx.orchestrator.transaction_log.append:AppendBatch"
_STORE = "raytx.orchestrator.transaction_log.store:LogStore"
_WATERMARK = "raytx.orchestrator.transaction_log.watermark:Watermark"
_TABLES = "raytx.orchestrator.storage.memory.tables:MemoryTables"
_ANY_OWNER = Edit(
    f"{_BATCH}.apply", " or owner.epoch != epoch or owner.incarnation != incarnation", ""
)
_SAME_EPOCH = Edit(f"{_STORE}._new_owners", "owner.epoch + 1", "owner.epoch or 1")
_LAST_DECISION = Edit(f"{_BATCH}._decided", "if transaction.decided is None:", "if True:")
ANY_INPUT = Edit(f"{_BATCH}._bound_elsewhere", "BOUND if fits else", "BOUND if True else")
_CANCEL_UNBOUND = Edit(
    f"{_BATCH}._store_begun",
    "self._changes.keys.append(",
    "record.saga and self._changes.keys.append(",
)
_ANY_SEQUENCE = Edit(f"{_STORE}._is_fresh", "if request.sequence <= last:", "if False:")
_ANY_ID = Edit(f"{_BATCH}._begins_now", "return epoch_of(", "return True or epoch_of(")
_NONE_EXEMPT = Edit(f"{_WATERMARK}._exempt_below", "return sorted(", "return [] and sorted(")

LOG: Final = (
    Bug("no epoch check at the log", "appends of a fenced shard are stored", (_ANY_OWNER,)),
    Bug(
        "epoch not raised at takeover",
        "a successor gets the epoch of its predecessor",
        (_SAME_EPOCH,),
    ),
    Bug(
        "the second decision wins",
        "a shard proposes ABORT over a COMMIT in flight, and the log takes the last one",
        (
            Edit(
                "raytx.orchestrator.core.decisions:Decisions.decide_abort",
                "if txn.deciding is not None or txn.decided is not None:",
                "if txn.decided is not None:",
            ),
            _LAST_DECISION,
        ),
    ),
    Bug(
        "fingerprint ignored at the log",
        "a submit with the same key and another input gets the outcome of the first",
        (
            ANY_INPUT,
            Edit(
                "raytx.orchestrator.core.recovery:Recovery.fitting",
                "subscriber.fits(stored.begun.fingerprint) or",
                "True or",
            ),
        ),
    ),
    Bug(
        "the key of an aborted transaction is free again",
        "a key whose transaction was aborted is bound to a new one",
        (
            Edit(
                f"{_BATCH}._begun",
                "if bound is not None:",
                "if bound is not None and self._load(bound).state is not TransactionState.ABORTED:",
            ),
        ),
    ),
    Bug(
        "a cancel does not bind its key",
        "a submit that was overtaken by its cancel runs",
        (_CANCEL_UNBOUND,),
    ),
    Bug(
        "an old append is processed",
        "an append that a later one has overtaken is processed",
        (_ANY_SEQUENCE,),
    ),
    Bug(
        "Begun of an old epoch",
        "an id may have any epoch, and every process numbers its ids from the start",
        (
            _ANY_ID,
            Edit(
                "raytx.orchestrator.core.coordinator:Coordinator._new_id",
                "return make_id(at_ms, partition, self._open.epochs[partition], self._counter)",
                "return make_id(1, partition, 1, self._counter)",
            ),
        ),
    ),
    Bug(
        "compaction loses a decision",
        "a decided transaction is forgotten before it has ended",
        (
            Edit(
                "raytx.orchestrator.storage.memory.log_tables:LogContents.expired",
                "one.ended_ms < watermark_ms and not _is_held(one)",
                "one.decided",
            ),
        ),
        "trip",
    ),
    Bug(
        "the watermark passes what is open",
        "the watermark rises above transactions that have not ended",
        (Edit(f"{_WATERMARK}.advance", "if holding is not None:", "if False:"), _NONE_EXEMPT),
    ),
    Bug(
        "no transaction is exempt",
        "the list of open transactions below the watermark is not published",
        (_NONE_EXEMPT,),
        "trip",
    ),
    Bug(
        "the log answers before its sync",
        "appends are answered before they are synced",
        (
            Edit(
                f"{_TABLES}.commit",
                "self._journal.commit",
                '(self._journal.entries.append if self.name == "log" else self._journal.commit)',
            ),
        ),
    ),
    Bug(
        "two processes write one log",
        "the log does not check whether a successor has opened its file",
        (Edit(f"{_TABLES}.confirm", "!= self.epoch", '!= self.epoch and self.name != "log"'),),
    ),
)

# The same bugs in isolation, and a few more. The conformance suite catches them on SQLite.
REAL_LOG: Final = (
    Bug("real log: no epoch check", "appends of a fenced shard are stored", (_ANY_OWNER,), "log"),
    Bug(
        "real log: epoch not raised",
        "a successor gets the epoch of its predecessor",
        (_SAME_EPOCH,),
        "log",
    ),
    Bug(
        "real log: the second decision wins",
        "a later decision replaces the first",
        (_LAST_DECISION,),
        "log",
    ),
    Bug(
        "real log: fingerprint ignored",
        "a submit with the same key and another input joins the first",
        (ANY_INPUT,),
        "log",
    ),
    Bug(
        "real log: a cancel does not bind its key",
        "the key of a cancel is free again after its batch",
        (_CANCEL_UNBOUND,),
        "log",
    ),
    Bug(
        "real log: an old append is processed",
        "an append that a later one has overtaken is processed",
        (_ANY_SEQUENCE,),
        "log",
    ),
    Bug(
        "real log: sequences in memory only",
        "after a restart the log processes an append again",
        (Edit(f"{_STORE}._append", "self._save_sequences(requests, changes)", "pass"),),
        "log",
    ),
    Bug("real log: Begun of an old epoch", "an id may be of any epoch", (_ANY_ID,), "log"),
    Bug(
        "real log: Ended without a decision",
        "a transaction may end undecided",
        (
            Edit(
                f"{_BATCH}._end",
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
                f"{_STORE}._load",
                "self._index = TimeIndex()",
                "self._index = TimeIndex()\n"
                "    for transaction in self._open.values():\n"
                "        transaction.decided = None",
            ),
        ),
        "log",
    ),
)
