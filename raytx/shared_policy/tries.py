"""What follows when one try of a subflow's `do` or `undo` has aborted.

A further try calls its providers under new keys, so `call_budget` limits all tries together.
"""

from enum import Enum, auto
from typing import Final

from raytx.errors import ErrorCode
from raytx.shared_policy.call_budget import LOST_CALLS_MAX, CallBudget, budget_of
from raytx.shared_policy.failure_codes import BUG_CODES, OUTAGES
from raytx.shared_policy.standing import RUN_AS_STARTED
from raytx.wire.messages import ChildTerms, KeyCount, OutcomeMessage, OutcomeStatus
from raytx.wire.reasons import Reason
from raytx.wire.subflows import RunsAs

# After this many tries, the pause between two tries grows with each of them, up to a limit.
QUICK_TRIES: Final = 20
PAUSE_MS_PER_TRY = 10_000
PAUSE_MS_MAX = 3_600_000
UNDO_TERMS: Final = ChildTerms(RunsAs.STARTED)
# These codes are refusals, like the app's own. Any other code of raytx means a bug or an outage.
_REFUSALS: Final = (ErrorCode.TOO_LITTLE, ErrorCode.TOO_LARGE, ErrorCode.CANCELLED)
_TROUBLES: Final = frozenset(ErrorCode).difference(_REFUSALS)


class Sequel(Enum):
    # The parent gets a `StepError` with the child's code, and may catch it.
    FAIL_STEP = auto()
    # The parent aborts with the child's code.
    ABORT_ORDER = auto()
    TRY_AGAIN = auto()


def after_do(end: OutcomeMessage, terms: ChildTerms) -> Sequel:
    """A `do` has aborted or was refused. An `undo` needs no rule: it is always tried again."""
    if is_refusal(end):
        return Sequel.FAIL_STEP
    if end.code == ErrorCode.HELD:
        # Only a caller prefers a refusal to a wait for another flow's hold.
        return Sequel.TRY_AGAIN if terms.has_no_caller else Sequel.FAIL_STEP
    # A try without a count has not begun, or was stored by release 0.7.0, without labels.
    if end.keys is None or end.abort_reason == Reason.ENDED_TRY:
        return Sequel.TRY_AGAIN
    if _is_catchable(end, terms):
        return Sequel.FAIL_STEP
    is_bug = terms.fails_fast and end.code in BUG_CODES
    return Sequel.ABORT_ORDER if end.keys.has_called or is_bug else Sequel.TRY_AGAIN


def is_refusal(end: OutcomeMessage) -> bool:
    """Whether a `do` has ended in a way after which no release begins another try."""
    return end.status is OutcomeStatus.ABORTED and end.code not in _TROUBLES


def keys_after(budget: CallBudget, code: str, *, has_called: bool, has_answer: bool) -> KeyCount:
    """Count the keys up to an aborted try. A call that has merely timed out may have charged."""
    is_answered = has_called and (has_answer or code not in OUTAGES)
    used = budget.since_wait + 1 if has_called else budget.since_wait
    answered = budget.answered_since_wait + 1 if is_answered else budget.answered_since_wait
    return KeyCount(used, answered, has_called)


def counts_as_retry(end: OutcomeMessage, terms: ChildTerms) -> bool:
    """An operator's retry allows one more try at once, and so does the deploy of a fix."""
    is_replaced = end.status is OutcomeStatus.ABORTED and end.code == ErrorCode.UNKNOWN_SAGA
    return terms.is_retried or is_replaced


def is_out_of_keys(keys: KeyCount, terms: ChildTerms, *, frees_rows: bool) -> bool:
    """Whether a further try needs a retry."""
    if not keys.has_called:
        return False
    has_caller = terms.runs_as not in RUN_AS_STARTED
    is_sixth_call = frees_rows and has_caller and keys.total > LOST_CALLS_MAX
    return is_sixth_call or budget_of((), keys).exceeds_usual_limit


def pause_ms(number: int, keys: KeyCount) -> int:
    """Return the pause after a try. It keeps a short outage from using up the keys."""
    spare = LOST_CALLS_MAX
    late_keys = KeyCount(max(keys.total - spare, 0), max(keys.answered - spare, 0))
    for_keys_ms = budget_of((), late_keys).pause_ms if keys.has_called else 0
    return max(for_keys_ms, min((number - QUICK_TRIES) * PAUSE_MS_PER_TRY, PAUSE_MS_MAX))


def _is_catchable(end: OutcomeMessage, terms: ChildTerms) -> bool:
    """Whether the parent could have caught this failure at a step of its own."""
    reason = end.abort_reason
    if end.code == ErrorCode.UNAVAILABLE:
        return terms.runs_as == RunsAs.SUBMITTED
    is_exhausted = end.code == ErrorCode.SERVICE_UNAVAILABLE and reason != Reason.SIXTH_CALL
    return is_exhausted or reason == Reason.STEP_TIMEOUT
