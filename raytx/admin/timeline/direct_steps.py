"""The state of a direct step in a timeline. No ledger has such a step, so the log must tell."""

from typing import NamedTuple

from raytx.orchestrator.core.flows.progress import answers_of
from raytx.orchestrator.errors import CATALOGUE
from raytx.orchestrator.wire.direct_steps import Direct, is_kept
from raytx.orchestrator.wire.records import Decision, LoggedStep, StepAnswer, StoredTransaction

_UNANSWERED = "the flow aborted before this step's answer was logged, so it may have had no effect"


class DirectState(NamedTuple):
    state: str
    message: str = ""
    # The handler that the step has yet to run, unless it has just done so.
    handler: str = ""


def direct_states(stored: StoredTransaction) -> dict[str, DirectState]:
    """Return the state of each direct step, by name."""
    answers = answers_of(stored)
    return {
        step.name: _state_of(step, answers.get(step.name), stored) for step in stored.direct_steps
    }


def describe_awaited(step: str, handler: str) -> str:
    behind = "the rollbacks of earlier steps in that database wait"
    if handler.partition(".")[2].startswith("commit_"):
        behind = "later commit_ handlers in that database, and after-commit steps, wait"
    return f"step {step} awaits {handler}, and {behind} until it succeeds or you resolve the step"


def _state_of(
    step: LoggedStep, answer: StepAnswer | None, stored: StoredTransaction
) -> DirectState:
    decided = stored.decided
    code = answer.code if answer else ""
    if answer is None and decided and decided.step == step.name:
        code = decided.code
    if code and code not in CATALOGUE:
        return DirectState("REFUSED")
    if decided is None:
        return _undecided(step, answer, stored)
    if decided.decision is Decision.COMMIT and step.name in (decided.commits or ()):
        has_handler = bool(step.direct & Direct.COMMIT)
        return _finishing(step, stored, "commit") if has_handler else DirectState("COMMITTED")
    if is_kept(step.direct) or decided.is_resolved:
        return DirectState("KEPT", "" if answer else _UNANSWERED)
    return _finishing(step, stored, "rollback")


def _undecided(
    step: LoggedStep, answer: StepAnswer | None, stored: StoredTransaction
) -> DirectState:
    assert stored.flow is not None
    if step.name not in stored.flow.abandoned():
        return DirectState("APPLIED" if answer and not answer.code else "")
    # A flow sleeps only once its abandoned steps have been undone.
    return DirectState("ROLLED_BACK") if stored.sleeper else _finishing(step, stored, "rollback")


def _finishing(step: LoggedStep, stored: StoredTransaction, verb: str) -> DirectState:
    commits = verb == "commit"
    if stored.ended_ms:
        return DirectState("COMMITTED" if commits else "ROLLED_BACK")
    handler = f"{step.service}.{verb}_{step.operation}"
    return DirectState("COMMITTING" if commits else "ABORTING", handler=handler)
