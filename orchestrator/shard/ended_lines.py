"""The log line of a transaction that has ended. It has no input, result or key."""

from functools import lru_cache
from typing import Any

from raytx.orchestrator.core.effects import EndedTransaction
from raytx.orchestrator.core.state.step_progress import StepProgress, handlers_of
from raytx.orchestrator.core.state.transaction import fate_of
from raytx.values.redaction import redact
from raytx.wire.direct_steps import is_kept
from raytx.wire.messages import Kind
from raytx.wire.records import Decided, Decision
from raytx.wire.step_names import BUILT_IN, StepKind

# Enum members are bound to globals for speed, because every step needs them.
_COMMIT = Kind.COMMIT
_ABORT = Decision.ABORT


def ended_line(ending: EndedTransaction) -> dict[str, Any]:
    begun = ending.begun
    decided = ending.decided
    return {
        "transaction": decided.transaction,
        "flow": begun.flow if begun else "",
        "status": "ABORTED" if decided.decision is _ABORT else "COMMITTED",
        "code": decided.code and redact(decided.code),
        # The wall clock may have been set back.
        "duration_ms": max(ending.at_ms - begun.began_ms, 0) if begun else 0,
        "steps": _final_states(ending),
    }


def _final_states(ending: EndedTransaction) -> dict[str, str]:
    """Return the state of each step that has begun, by "SERVICE/STEP"."""
    decided = ending.decided
    is_flow = ending.begun and ending.begun.is_flow
    states = {}
    for name, progress in ending.steps.items():
        step = progress.step
        # A saga also has the steps that it has never sent.
        if step.kind not in BUILT_IN and (is_flow or progress.attempt or not decided.code):
            states[_label(step.service, name)] = _final_state(progress, decided)
    if decided.flow is not None and decided.flow.locking and decided.decision is not _ABORT:
        states |= _locking_states(decided)
    return states


@lru_cache(maxsize=4_096)
def _label(service: str, step: str) -> str:
    """A flow may build a step's name from its input."""
    return f"{service}/{redact(step)}"


def _final_state(progress: StepProgress, decided: Decided) -> str:
    step = progress.step
    if progress.resolved:
        return "resolved"
    if step.is_performed:
        return "performed"
    if fate_of(decided, step.name, is_locking=progress.is_locking) is _COMMIT:
        return "performed" if step.kind is StepKind.PIVOT else "committed"
    if progress.is_refused or progress.vote.refusal is not None:
        return "refused"
    if step.kind is StepKind.QUERY:
        return "queried"
    has_no_undo = step.kind is StepKind.PIVOT or is_kept(handlers_of(step))
    return "not_undone" if has_no_undo else "rolled_back"


def _locking_states(decided: Decided) -> dict[str, str]:
    """Read a commit's locking steps from its record, because not all of them get a message."""
    assert decided.flow is not None
    commits = set(decided.commits or ())
    left_out = {answer.step for answer in decided.flow.answers if answer.is_left_out}
    states = {}
    for step in decided.flow.locking:
        if step.kind not in BUILT_IN:
            failed = "rolled_back" if step.name in left_out else "refused"
            states[_label(step.service, step.name)] = (
                "committed" if step.name in commits else failed
            )
    return states
