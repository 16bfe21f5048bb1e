"""Refuses the hazards of a flow's function, unless the app allows them.

Only the driver asks, and nothing is stored, so a sleeper replays alike whatever the app allows.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass
from typing import cast

from raytx.app_code.user_code import location_of
from raytx.definitions.flow import Flow
from raytx.definitions.no_result import NoResult, NotYet
from raytx.errors import ErrorCode
from raytx.hazards.rules import DEFAULT_RULES, Hazard, HazardRules, is_refusal
from raytx.limits import MESSAGE_CHARS_MAX, clipped
from raytx.orchestrator.core.flows.moves import RAISE_ABORT, WAIT_INSTEAD, Fail
from raytx.orchestrator.core.state.transaction import Transaction

_MISTAKE = ErrorCode.SERVICE_DEFINITION
# This leaves room for the flow's line, and for the name to allow.
_CAUSE_CHARS_MAX = MESSAGE_CHARS_MAX - 300


@dataclass(frozen=True, slots=True)
class FlowHazards:
    """`_rules` has the rules of each flow, by name."""

    _rules: Mapping[str, HazardRules]

    def is_uncatchable(self, txn: Transaction, code: str) -> bool:
        return code == _MISTAKE and self._rules_of(txn).refuses(Hazard.CAUGHT_MISTAKE)

    def explain(self, txn: Transaction, message: str) -> str:
        return refusal_of_mistake(cast("Flow", txn.definition), self._rules_of(txn), message)

    def on_return(self, txn: Transaction, value: object) -> Fail | None:
        """Return the fault with which the flow ends, or else let it commit."""
        if not isinstance(value, NoResult):
            return None
        return fault_of_refusal(cast("Flow", txn.definition), self._rules_of(txn), value)

    def _rules_of(self, txn: Transaction) -> HazardRules:
        return self._rules.get(txn.begun.flow, DEFAULT_RULES)


def fault_of_refusal(flow: Flow, rules: HazardRules, returned: NoResult) -> Fail | None:
    """It is no `Abort`, because that would discard the work of a flow that has waited."""
    if not rules.refuses(Hazard.RETURNED_REFUSAL):
        return None
    remedy = WAIT_INSTEAD if isinstance(returned, NotYet) else RAISE_ABORT
    text = f"the flow returned {type(returned).__name__}{location_of(flow.run)}: {remedy}"
    return Fail(ErrorCode.FLOW_FAILED, rules.refusal(Hazard.RETURNED_REFUSAL, text), is_fault=True)


def refusal_of_mistake(flow: Flow, rules: HazardRules, message: str) -> str:
    """Complete the message of a mistake that the flow may not catch."""
    if is_refusal(message):
        return message
    text = (
        f"{clipped(message, _CAUSE_CHARS_MAX)}; the flow{location_of(flow.run)} cannot catch this"
    )
    return text + rules.how_to_allow(Hazard.CAUGHT_MISTAKE, "it has a fallback")
