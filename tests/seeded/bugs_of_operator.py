"""Bugs in operator actions: resolutions that contradict the decision, get lost or never settle."""

from __future__ import annotations

from typing import Final

from seeded.patching import Bug, Edit

_OPERATOR_ACTIONS, _RECOVERY = (
    "raytx.orchestrator.core.operator_actions:OperatorActions",
    "raytx.orchestrator.core.recovery:Recovery",
)
_BATCH = "raytx.orchestrator.transaction_log.append:AppendBatch"
_STORE = "raytx.orchestrator.transaction_log.store:LogStore"
_ABORT = '__import__("raytx.orchestrator.wire.records").orchestrator.core.records.Decision.ABORT'
_ANY_DECISION = Edit(f"{_BATCH}._resolve", "or not required", "")

OPERATOR: Final = (
    Bug(
        "a step is resolved before the decision",
        "a step of an undecided transaction is resolved as rolled back, and the log takes it",
        (
            Edit(
                f"{_OPERATOR_ACTIONS}._request_resolution",
                "elif txn.decided is None:",
                "elif txn.saga is None:",
            ),
            Edit(
                f"{_OPERATOR_ACTIONS}._request_resolution",
                "elif not progress.parked:",
                "elif False:",
            ),
            Edit(
                f"{_OPERATOR_ACTIONS}._request_resolution",
                "txn.decided.decision",
                f"(txn.decided.decision if txn.decided else {_ABORT})",
            ),
            _ANY_DECISION,
            Edit(
                f"{_BATCH}._resolve",
                "or not record.step or record.step not in transaction.parked",
                "",
            ),
            Edit(
                f"{_BATCH}._resolve",
                "del transaction.parked[record.step]",
                "transaction.parked.pop(record.step, None)",
            ),
        ),
        "trip",
    ),
    Bug(
        "resolved against the decision",
        "a resolved step always counts as rolled back, and the log does not compare",
        (
            Edit(f"{_OPERATOR_ACTIONS}._request_resolution", "txn.decided.decision", _ABORT),
            _ANY_DECISION,
        ),
        "trip",
    ),
    Bug(
        "a resolution is lost at a recovery",
        "a shard that recovers a transaction ignores what was resolved",
        (Edit(f"{_RECOVERY}._transaction_of", "txn.resolve(txn.steps[resolved.step])", "pass"),),
        "trip",
    ),
    Bug(
        "resolved steps are not recovered",
        "an ended transaction is not recovered, though a ledger does not agree yet",
        (Edit(f"{_STORE}._take", "self._open | self._unsettled", "self._open"),),
        "trip",
    ),
    Bug(
        "resolved steps are not repeated",
        "a resolved step is never sent again, whatever its ledger says",
        (
            Edit(
                "raytx.orchestrator.core.transaction:Transaction.resolve",
                "if progress.step.is_performed:",
                "if True:",
            ),
        ),
        "trip",
    ),
)
REAL_LOG_OPERATOR: Final = (
    Bug(
        "real log: resolved against the decision",
        "the log does not compare a resolution with its decision",
        (Edit(f"{_BATCH}._resolve", "transaction.decided.decision is record.decision)", "True)"),),
        "log",
    ),
    Bug(
        "real log: a resolution is not read back",
        "a restarted log has forgotten what was resolved",
        (
            Edit(
                f"{_STORE}._load",
                "self._index = TimeIndex()",
                "self._index = TimeIndex()\n"
                "    for transaction in self._open.values():\n"
                "        transaction.resolved = None",
            ),
        ),
        "log",
    ),
)
