"""Bugs in locks, snapshots, flows and waits; each names the rule that it breaks."""

from __future__ import annotations

from typing import Final

from seeded.patching import Bug, Edit

_RUNNER = "raytx.actors.runtime.serializable:SerializableRunner"
_KEYS = "raytx.actors.runtime.keys_used:KeysUsed"
_LOCKS = "raytx.actors.runtime.locks:LockTable"
_VIEWS = "raytx.actors.runtime.views"
_CORE = "raytx.orchestrator.core"
_APPEND = "raytx.orchestrator.transaction_log.append:AppendBatch"
_WATERMARK = "raytx.orchestrator.transaction_log.watermark:Watermark"


def _bug(name: str, rule: str, workload: str, where: str, old: str, new: str) -> Bug:  # noqa: PLR0917
    return Bug(name, f"breaks the rule {rule}", (Edit(where, old, new),), workload)


LOCKS: Final = (
    _bug(
        "reads take no lock",
        "read_locks",
        "swap",
        f"{_KEYS}.needs",
        "if key not in writes}",
        "if False}",
    ),
    _bug(
        "a refusal does not wait for locks",
        "refusal_waits",
        "swap",
        f"{_RUNNER}._transact",
        "needs = used.needs()",
        "needs = NOTHING if isinstance(result, Refused) else used.needs()",
    ),
    _bug(
        "locks are not rebuilt",
        "rebuild",
        "swap",
        "raytx.actors.runtime.store:Store.lock_rows",
        "return found",
        "return []",
    ),
    _bug(
        "a step sees the writes of another execution",
        "own_round",
        "swap",
        f"{_LOCKS}.supersede",
        "entry.held = msgspec.structs.replace(entry.held, writes={})",
        "",
    ),
    _bug(
        "a late rollback drops a later execution",
        "rollback_round",
        "swap",
        f"{_RUNNER}._rollback",
        "and entry.execution <= command.execution",
        "",
    ),
    _bug(
        "a wounded transaction never gives way",
        "give_way",
        "swap",
        f"{_CORE}.executions:Executions.break_deadlocks",
        "self.restart(txn)",
        "pass",
    ),
    _bug(
        "wounds are not repeated",
        "wound_again",
        "swap",
        "raytx.actors.runtime.actor:ServiceActor._attend_waiting",
        "self._wounds.repeat()",
        "pass",
    ),
    _bug(
        "an outcome is reported as applied too early",
        "outcome_applied",
        "swap",
        f"{_CORE}.transaction:Transaction.is_applied",
        "-> bool:",
        "-> bool:\n    return True",
    ),
)

SNAPSHOTS: Final = (
    _bug(
        "a view lacks decided commits",
        "cut_commits",
        "swap",
        f"{_VIEWS}:View.__init__",
        "in position.committing",
        "in ()",
    ),
    _bug(
        "a service that is ahead does not go back",
        "cut_journal",
        "swap",
        f"{_VIEWS}:UndoLog.back_to",
        "if stamp <= position.sequence:",
        "if True:",
    ),
    _bug(
        "a view goes back further than it can",
        "cut_floor",
        "swap",
        f"{_VIEWS}:UndoLog.reaches",
        "position.sequence >= self.floor",
        "True",
    ),
    _bug(
        "a view shows undecided holds",
        "cut_rollbacks",
        "trade",
        f"{_VIEWS}:View._finish_holds",
        "in rollbacks + commits:",
        "in commits:",
    ),
    _bug(
        "a view commits abandoned steps",
        "cut_steps",
        "trade",
        f"{_VIEWS}:is_committed",
        "row.step in decided.commits",
        "True",
    ),
)

FLOWS: Final = (
    _bug(
        "an inquiry commits an abandoned step",
        "fate_by_step",
        "trade",
        f"{_CORE}.inquiries:settle",
        "is_locking=inquiry.execution > 0",
        "is_locking=True",
    ),
    _bug(
        "an early event does not wake its flow",
        "early_event_wakes",
        "trade",
        f"{_APPEND}._sleep",
        "wake_ms = WAKE_SIGNALLED",
        "pass",
    ),
    _bug(
        "a wake ignores the event",
        "timeout_closes",
        "trade",
        f"{_APPEND}._wake",
        "by_event=by_event",
        "by_event=False",
    ),
    _bug(
        "a repeated wake is refused",
        "woken_repeatable",
        "trade",
        f"{_APPEND}._wake",
        "if is_repeat else",
        "if False else",
    ),
    _bug(
        "a woken flow is not exempt",
        "woken_exempt",
        "trade",
        f"{_WATERMARK}._exempt_below",
        "if txn < oldest",
        "if txn < oldest and not (txn in self._open and self._open[txn].has_slept)",
    ),
    _bug(
        "services keep asking about sleepers",
        "asleep_answer",
        "trade",
        "raytx.actors.runtime.inquirer:Inquirer._let_sleep",
        "self._in_doubt.remove(key)",
        "pass",
    ),
    _bug(
        "a bad release aborts a flow that has slept",
        "8 of flows",
        "trade",
        f"{_CORE}.decisions:Decisions.on_fault",
        "not txn.parks_on_fault",
        "True",
    ),
)
