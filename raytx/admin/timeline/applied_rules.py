"""Finds the rules by which a transaction is waiting, has run again or was parked.

No record of the log names a rule. The past comes from the event log, and the present from the
running shards and from the recorded waits.
"""

from collections.abc import Iterable
from enum import StrEnum
from pathlib import Path
from typing import Final, NamedTuple

from raytx.admin.message_details import blames_provider
from raytx.admin.timeline.rule_texts import EXPLANATIONS
from raytx.orchestrator.core.policy.verdicts import RuleName
from raytx.orchestrator.telemetry.event_log import iso, logged_rules
from raytx.orchestrator.wire.reasons import Reason
from raytx.orchestrator.wire.records import Parked
from raytx.orchestrator.wire.statuses import ActorStatus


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
    if blames_provider(wait.message):
        return RuleName.BACKOFF
    return RuleName.RATE_LIMIT if wait.reason_code == Reason.RATE_LIMIT else RuleName.NOT_YET
