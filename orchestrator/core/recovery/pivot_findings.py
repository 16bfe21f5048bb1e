"""Checks what an operator says about a pivot that has no answer; see `policy/pivots.py`.

Each function returns the reason for a refusal, or "". No finding is stored before the flow has
acted on it, so the operator repeats the command if a crash comes first.
"""

from __future__ import annotations

from collections.abc import Container, Mapping

from pydantic import ValidationError

from raytx.orchestrator.app_code.user_code import describe_failure, fresh_context
from raytx.orchestrator.core.policy import pivots
from raytx.orchestrator.core.policy.facts import NEVER_MS
from raytx.orchestrator.core.state.states import RunState
from raytx.orchestrator.core.state.transaction import Transaction
from raytx.orchestrator.definitions.asked import Target
from raytx.orchestrator.errors import ErrorCode
from raytx.orchestrator.limits import clipped
from raytx.orchestrator.values.readers import describe
from raytx.orchestrator.wire.pivots import pivot_method
from raytx.orchestrator.wire.records import LoggedStep


def is_stuck(txn: Transaction) -> bool:
    """Whether a protected flow is parked, or in one of the shard's own retries of a parking."""
    is_parked = txn.run_state is RunState.PARKED or txn.trouble.fault is not None
    return is_parked and txn.protection is not None and txn.is_undecided


def unanswered_pivot(txn: Transaction) -> LoggedStep | None:
    return txn.pivots.unanswered if txn.pivots and txn.protection else None


def why_no_cancel(txn: Transaction, paused: Container[str], *, is_unserved: bool) -> str:
    """Judge an operator's cancel. `is_unserved` says that the provider has no record of a call."""
    protection = txn.protection
    is_deciding = txn.deciding is not None and txn.run_state is not RunState.PARKED
    if protection is None or is_deciding:
        return ""
    step = unanswered_pivot(txn)
    if protection.is_served or step is None:
        return pivots.why_no_cancel(protection)
    if not is_unserved:
        is_parked = is_stuck(txn) or txn.run_state is RunState.PARKED
        return pivots.why_no_cancel(protection) if is_parked else ""
    if _is_still_sent(txn) and step.service not in paused:
        return (
            f"raytx is still repeating step {step.name!r}, so its provider may have served it "
            f"since you looked: run `raytx pause --service {step.service}`, look again, and repeat "
            "this command"
        )
    return ""


def why_no_result(txn: Transaction, name: str) -> str:
    """Say why a step cannot take a result from an operator now."""
    step = unanswered_pivot(txn)
    if step is None or step.name != name:
        awaited = f"; it awaits step {step.name!r}" if step else ""
        return f"the transaction awaits no answer to a perform_ step {name!r}{awaited}"
    if txn.run_state is RunState.PARKED and txn.trouble.parked_by[0] == ErrorCode.FAILOVER:
        return (
            f"it is parked with E_FAILOVER: first retry it with `--served {name}`, which asks for "
            "the result only if the provider cannot repeat its answer"
        )
    return "" if _target_of(txn, step) else f"step {name!r} is not in the deployed app"


def misfit_of(txn: Transaction, result: bytes) -> str:
    """Check a result for the unanswered pivot against the return type of its handler."""
    step = unanswered_pivot(txn)
    assert step is not None
    target = _target_of(txn, step)
    assert target is not None
    handler = f"{step.service}.{pivot_method(step.operation)}"
    if not result:
        return f"result: give what {handler} would have returned, as JSON; `null` stands for None"
    try:
        fresh_context().run(target.read_result, result)
    except Exception as error:  # noqa: BLE001 - a user's validator may raise anything
        why = describe(error) if isinstance(error, ValidationError) else describe_failure(error)
        return clipped(f"result: it does not fit the return type of {handler}: {why}")
    return ""


def _target_of(txn: Transaction, step: LoggedStep) -> Target | None:
    targets: Mapping[str, Target] = getattr(txn.definition, "targets", {})
    return targets.get(f"{step.service}.{step.operation}")


def _is_still_sent(txn: Transaction) -> bool:
    if txn.run_state is not RunState.PARKED:
        return txn.definition is not None
    return txn.trouble.fault is not None and txn.trouble.fault.retry_ms != NEVER_MS
