"""Bugs in recovery, ids, epochs, replies to callers, and appends."""

from __future__ import annotations

from typing import Final

from seeded.patching import Bug, Edit

_CORE, _PROTOCOL = (
    "raytx.orchestrator.core.coordinator:Coordinator",
    "raytx.orchestrator.core.two_phase_commit:TwoPhaseCommit",
)
_RECOVERY = "raytx.orchestrator.core.recovery:Recovery"
_SHARD = "raytx.orchestrator.shard.actor:Shard"
_PRESUMED_ABORT = Edit(
    f"{_CORE}.inquire",
    "absent.append(inquiry)",
    "commands.append(inquiries._release(inquiry, inquiry.epoch))",
)
_ANSWER_OPEN = "raytx.orchestrator.core.inquiries:answer_open"
_IS_ORPHAN = "if _is_orphan(txn, inquiry):"

RECOVERY: Final = (
    Bug(
        "a recovered transaction gets a new id",
        "a transaction that is undecided at a restart begins again under an id of the new epoch",
        (
            Edit(
                f"{_RECOVERY}._transaction_of",
                "begun, now_ms = stored.begun, self._call.now_ms",
                "begun, now_ms = stored.begun, self._call.now_ms\n"
                "    if stored.decided is None:\n"
                "        epoch = self._open.epochs[partition_of(begun.transaction)]\n"
                "        begun = "
                "type(begun)(f'{begun.transaction[:14]}{epoch:08x}{begun.transaction[22:]}', "
                "begun.key, "
                "begun.fingerprint, begun.saga, begun.version, begun.input, begun.began_ms, "
                "begun.deadline_ms, "
                "begun.duration_ms)",
            ),
        ),
    ),
    Bug(
        "decided transactions are not recovered",
        "recovery looks for undecided transactions only",
        (
            Edit(
                "raytx.orchestrator.transaction_log.store:LogStore._take",
                "partition in asked",
                "partition in asked and not transaction.decided",
            ),
        ),
    ),
    Bug(
        "performs lost at a restart",
        "a recovery with a stored COMMIT counts the performs as done",
        (
            Edit(
                f"{_RECOVERY}._transaction_of",
                "if stored.state in (TransactionState.COMMITTED, TransactionState.ABORTED):\n"
                "        txn.reopen_for_results()",
                "if stored.decided is not None:\n"
                "        txn.reopen_for_results(); txn.ended = stored.ended_ms > 0",
            ),
        ),
    ),
    Bug(
        "undecided is aborted in memory",
        "recovery aborts an undecided transaction without a record in the log",
        (
            Edit(
                f"{_RECOVERY}._resume",
                "elif txn.trust is Trust.QUARANTINED and",
                "elif stored.recoveries > 1:\n"
                "        from raytx.orchestrator.wire.records import Decision\n"
                "        self._protocol.decisions.on_decided("
                "txn, Decided(txn.id, Decision.ABORT, 0))\n"
                "    elif txn.trust is Trust.QUARANTINED and",
            ),
        ),
    ),
    Bug(
        "the deadline begins again",
        "every recovery allows the whole duration again",
        (
            Edit(
                f"{_RECOVERY}._transaction_of",
                "now_ms + _time_left_ms(txn, stored, self._call.wall_ms)",
                "now_ms + begun.duration_ms",
            ),
        ),
    ),
    Bug(
        "the deadline before the decision",
        "after a restart the deadline counts more than the stored decision",
        (
            Edit(
                f"{_RECOVERY}._resume",
                "if stored.decided is not None:",
                "if stored.decided is not None and self._call.now_ms < txn.deadline_ms:",
            ),
        ),
    ),
    Bug(
        "other input after a restart",
        "a recovered transaction builds its requests from a default, not from the stored input",
        (
            Edit(
                f"{_RECOVERY}._load_input",
                "txn.input = txn.saga.decode_input(txn.begun.input)",
                "txn.input = txn.saga.sample(0)",
            ),
        ),
    ),
    Bug(
        "ids without the epoch",
        "ids carry the number of the shard instead of the epoch of the partition",
        (Edit(f"{_CORE}._new_id", "self._open.epochs[partition]", "1"),),
    ),
)

DOUBT: Final = (
    Bug(
        "undecided counts as rolled back",
        "a participant that asks about an undecided transaction gets a rollback",
        (Edit(_ANSWER_OPEN, _IS_ORPHAN, "if True:"),),
    ),
    Bug(
        "a participant in doubt learns a decision that is not durable",
        "a participant that asks gets the decision that is on its way to the log",
        (
            Edit(
                _ANSWER_OPEN,
                _IS_ORPHAN,
                "if txn.deciding:\n        return settle(inquiry, txn.deciding, txn.epoch)\n"
                f"    {_IS_ORPHAN}",
            ),
        ),
    ),
    Bug(
        "unknown counts as rolled back",
        "a shard that does not have a transaction (yet) answers with a rollback",
        (
            _PRESUMED_ABORT,
            Edit(f"{_SHARD}.inquire", 'if self._state != "serving":', "if False:"),
            Edit(
                f"{_SHARD}.inquire",
                "i for i in inquiries if i.epoch <= ",
                "i for i in inquiries if True or i.epoch <= ",
            ),
        ),
    ),
)

ANSWERS: Final = (
    Bug(
        "a cancel reports ABORTED for a committed transaction",
        "a cancel by a key that is bound already is answered with ABORTED",
        (
            Edit(
                f"{_CORE}._on_key_cancelled",
                "if result.status is AppendStatus.BOUND and result.stored is not None:",
                "if False:",
            ),
        ),
    ),
    Bug(
        "a key conflict is reported as success",
        "a submit with the same key and another input gets the outcome of the first",
        (
            Edit(
                f"{_CORE}._not_started",
                "mine = [Subscriber(caller, record.fingerprint) for caller in txn.callers]",
                "mine = [Subscriber(caller, None) for caller in txn.callers]",
            ),
        ),
    ),
    Bug(
        "a submit joins a transaction with another input",
        "a submit's input is not compared with that of the transaction that it joins",
        (Edit(f"{_CORE}._join", "elif self._recovery.fits(subscriber, txn.begun):", "elif True:"),),
    ),
    Bug(
        "outcome without results",
        "after a recovery, COMMITTED is reported before the results are known",
        (
            Edit(
                "raytx.orchestrator.core.finishing:Finishing.report_outcome",
                " or (txn.state is _COMMITTING and not txn.results_known)",
                "",
            ),
        ),
    ),
)

_APPEND = "raytx.orchestrator.shard.log_append:Appender._append"
_DURABLE = "raytx.orchestrator.shard.log_append:Appender._durable"
APPENDS: Final = (
    Bug(
        "a repeated append has more records",
        "a retry includes the records that wait, which also stay in the queue",
        (
            Edit(
                _DURABLE,
                "await asyncio.sleep(delay_s)",
                "await asyncio.sleep(delay_s); records = [*records, "
                "*(EpochRecord(self._epochs[partition_of(r.transaction)], r) "
                "for r in self._queue)]",
            ),
        ),
    ),
    Bug(
        "any attempt's answer counts",
        "a retry keeps its sequence number, and the answer that it was dropped counts",
        (
            Edit(
                _DURABLE,
                "await asyncio.sleep(delay_s)",
                "await asyncio.sleep(delay_s); self._sequence -= 1",
            ),
            Edit(_DURABLE, "if not reply.dropped:", "if True:"),
            # Without this edit, the records would be resent, as they are after a truncated reply.
            Edit(_APPEND, "self._queue[:0] = sent[len(reply.results) :]", "pass"),
        ),
    ),
    Bug(
        "an unanswered append counts as stored",
        "an append whose call fails counts as stored",
        (
            Edit(
                _DURABLE,
                "await asyncio.sleep(delay_s)",
                "return AppendReply(1, [AppendResult(AppendStatus.STORED, "
                "r.record if hasattr(r.record, 'decision') else None) for r in records])",
            ),
        ),
    ),
)
