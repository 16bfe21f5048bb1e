"""Finds the rules by which a transaction is waiting, has run again or was parked.

No record of the log names a rule. The past comes from the event log, and the present from the
running shards and from the recorded waits.

The table below says what each rule means to a user, and the manual's list is generated from it.
"""

from collections.abc import Iterable, Mapping
from enum import StrEnum
from pathlib import Path
from typing import Final, NamedTuple

from raytx.admin.message_details import blames_provider
from raytx.orchestrator.core.policy.verdicts import RuleName
from raytx.telemetry.event_log import iso, logged_rules
from raytx.wire.reasons import KEY_WAITS, Reason
from raytx.wire.records import Parked
from raytx.wire.statuses import ActorStatus

EXPLANATIONS: Final[Mapping[str, str]] = {
    # Waits.
    RuleName.BACKOFF: "A step has failed, and is retried after a pause.",
    RuleName.NOT_YET: "A handler has answered `NotYet`, and is asked again.",
    RuleName.RATE_LIMIT: "A step is waiting in a queue, or under a provider's rate limit.",
    RuleName.PAUSED_SERVICE: "An operator has paused a service that the order needs.",
    RuleName.LOCKED_KEY: "A step needs a key, row or connection that is in use.",
    RuleName.HELD_KEY: "A step needs a key that another flow holds. The order frees its locks "
    "meanwhile, but keeps its own holds.",
    RuleName.FREED_KEY: "A hold has just ended, and the step is about to be sent again.",
    RuleName.FINISH_BACKOFF: "A commit, rollback or after-commit step has failed, and is retried "
    "after a pause.",
    RuleName.BACKLOG: "An after-commit step is waiting on disk until its service has room.",
    RuleName.ROLLBACK_ORDER: "A step is undone only after the steps that followed it, or once an "
    "operator has resolved their rollbacks.",
    # Reruns for the sake of others.
    RuleName.STALL: "The order gives way, because one of its steps is stuck and others may need "
    "its locks. It keeps its holds.",
    RuleName.WOUND: "The order gives way to an older one, because each may be waiting for the "
    "other's locks.",
    RuleName.DEADLOCK: "Flows were waiting for each other's holds, and this one has given up its "
    "own.",
    RuleName.STEP_ASIDE: "The order was waiting for a held key while others needed its own holds, "
    "so it has given them up.",
    RuleName.SLOW_CHAIN: "A step had built on the uncommitted writes of an order that was taking "
    "too long.",
    RuleName.DATABASE_OUTAGE: "A database is down or another program has locked a row, so the "
    "order pauses before it repeats its SQL steps.",
    RuleName.PREDICATE_LOCKS: "The order had kept its database transaction open for so long that "
    "PostgreSQL ran out of predicate locks for the others.",
    # Reruns that isolation requires.
    RuleName.CHANGED_VOTE: "A step's result has changed, because an order before it has aborted or "
    "run again.",
    RuleName.MISLED_CODE: "The app's code has raised an exception, and runs again in case its "
    "values were not final yet.",
    RuleName.NEEDS_STORED_VOTES: "The order has repeated its `transact_` steps to make their "
    "results final. This is routine before a call or a wait.",
    RuleName.FAILED_LOCKING_STEP: "A `transact_` step has failed without an answer, so the others "
    "run again without it.",
    RuleName.LOST_DATABASE_TRANSACTION: "A database has dropped the order's open transaction, as "
    "after a conflict or a crash.",
    RuleName.CHANGED_CALL: "A rerun has changed the request to a provider, so the call was "
    "replaced.",
    RuleName.OPERATOR_RETRY: "An operator's retry has allowed one more replacement of a call.",
    # Parking.
    RuleName.FAULT: "The flow has raised an exception, broken a rule or crashed its shard.",
    RuleName.BUG: "The app's code has raised an exception under `raytx dev` or `fail_fast`.",
    RuleName.FAILING_HANDLER: "A handler keeps raising an exception, perhaps because its provider "
    "is down.",
    RuleName.UNFIT_REQUEST: "A service's code cannot handle the request.",
    RuleName.OUTAGE: "A service, its provider or its disk is unavailable.",
    RuleName.DEADLINE: "A step was still stuck when the order's deadline passed.",
    RuleName.LOCK_LIMIT: "A step was still stuck or queued when the order had kept its locks for "
    "60 s.",
    RuleName.TOO_MANY_CALLS: "The flow has reached a limit on calls under new keys.",
    RuleName.CHANGED_DATA: "A rerun has changed a request, and the call could not be replaced.",
    RuleName.MISSING_VERSION: "The deployed app lacks this version of the flow.",
    RuleName.CRASHING_ORDER: "The order's shard keeps crashing while the order is open.",
    RuleName.FINISH_FAILED: "A commit, rollback or after-commit step keeps failing or was refused.",
    RuleName.FINISH_IMPOSSIBLE: "A step's request cannot be built, or its service's ledger "
    "contradicts the decision.",
    RuleName.PIVOT: "The order would have aborted after a `perform_` step, which cannot be undone.",
    RuleName.FORGOTTEN_KEY: "A call's effect is unknown, and its provider may have forgotten its "
    "idempotency key.",
    RuleName.LOST_DECISION: "A failover or restore may have lost what the order did.",
    RuleName.SILENT_DATABASE: "After a failover or restore, a database has yet to say whether it "
    "committed the order.",
}


class RuleEffect(StrEnum):
    """What a rule has done. The values for the past are the names of events."""

    WAITING = "waiting"
    RAN_AGAIN = "ran_again"
    PARKED = "parked"


_HEADINGS: Final = {
    RuleEffect.WAITING: "is waiting",
    RuleEffect.RAN_AGAIN: "ran again",
    RuleEffect.PARKED: "was parked",
}


class AppliedRule(NamedTuple):
    effect: RuleEffect
    # A shard of a later release may use a name that `RuleName` lacks.
    rule: str
    # When the rule was last logged, in Unix ms; 0 if it was not.
    at_ms: int = 0

    @property
    def heading(self) -> str:
        return _HEADINGS[self.effect]

    @property
    def explanation(self) -> str:
        return EXPLANATIONS.get(self.rule, "")

    def describe(self) -> str:
        when = f" at {iso(self.at_ms)}" if self.at_ms else ""
        return f"{self.heading} by the rule {self.rule}{when}. {self.explanation}"


def past_rules(logs: Path, transaction: str, began_ms: int) -> list[AppliedRule]:
    """Return each rule that the event log names once, with its latest time, the oldest first."""
    latest = {}
    for event in sorted(logged_rules(logs, transaction, began_ms), key=lambda event: event.time):
        if event.event in _HEADINGS:
            at_ms = round(event.time.timestamp() * 1_000)
            latest[event.event, event.rule] = AppliedRule(
                RuleEffect(event.event), event.rule, at_ms
            )
    return sorted(latest.values(), key=lambda applied: applied.at_ms)


def stored_rules(waits: Iterable[Parked]) -> list[AppliedRule]:
    return [
        AppliedRule(RuleEffect.WAITING, rule) for rule in dict.fromkeys(map(_rule_of_wait, waits))
    ]


def stopping_rule(statuses: Iterable[ActorStatus], transaction: str) -> str:
    """Return the rule that has paused or parked a transaction in its shard, or ""."""
    rules = (status.stopped_by.get(transaction) for status in statuses)
    return next(filter(None, rules), "")


def merged(known: list[AppliedRule], live: AppliedRule | None) -> list[AppliedRule]:
    is_new = live is not None and all(applied[:2] != live[:2] for applied in known)
    return [live, *known] if live and is_new else known


def _rule_of_wait(wait: Parked) -> RuleName:
    if wait.deferral is not None:
        return RuleName.BACKLOG
    if wait.reason_code == Reason.ROLLBACK_ORDER:
        return RuleName.ROLLBACK_ORDER
    if wait.reason_code in KEY_WAITS:
        return RuleName.FORGOTTEN_KEY
    if blames_provider(wait.message):
        return RuleName.BACKOFF
    return RuleName.RATE_LIMIT if wait.reason_code == Reason.RATE_LIMIT else RuleName.NOT_YET
