"""Turns a `--not-served` or a resolve into statements about single calls, or refuses the action.

`shared_policy/provider_keys.py` has the rule. The log checks each statement again as it stores it.
"""

from collections.abc import Iterable, Iterator, Sequence
from itertools import dropwhile
from typing import Final, NamedTuple

from raytx.admin.transactions.unanswered_calls import (
    UnansweredCall,
    advice_under_way,
    steps_under_way,
    unanswered_calls,
    waiting_rollbacks,
)
from raytx.errors import ErrorCode
from raytx.orchestrator.transaction_log.queries import PARKED_MAX, TransactionQuery
from raytx.orchestrator.transaction_log.reader import LogReader
from raytx.shared_policy.provider_keys import LOOKED_UP_CODES, current_attempt
from raytx.wire.messages import ActKind
from raytx.wire.reasons import Reason
from raytx.wire.records import Act, Parked, Record, StoredTransaction

_LOADED_AT_ONCE: Final = 64
_REPEATED_SINCE: Final = "raytx may have made a call since the one that you looked up"


class CallStatement(NamedTuple):
    """The operator has looked this attempt up. An empty step stands for all parked calls.

    With `rollbacks_of`, it stands only for the calls of that service's `rollback_` handlers,
    and `attempt` counts only the statements about each of those.
    """

    step: str
    attempt: int
    rollbacks_of: str = ""


class Refusal(NamedTuple):
    code: ErrorCode
    message: str


def is_meant(selection: TransactionQuery | list[str]) -> bool:
    """Whether a selection is narrow enough for `--not-served` to be about its parked calls."""
    if not isinstance(selection, TransactionQuery):
        return True
    return bool(selection.key) or selection.code == ErrorCode.KEY_FORGOTTEN


def statements_for(
    log: LogReader, kind: ActKind, transactions: Sequence[str], given: CallStatement | None
) -> dict[str, list[CallStatement] | Refusal]:
    """Judge an action on each transaction. For those left out, it is an ordinary action."""
    # Without the name of a step, a statement concerns only the calls that are parked.
    is_named = given and (given.step or given.rollbacks_of)
    wanted = transactions if is_named else _with_parked_calls(log, transactions)
    found: dict[str, list[CallStatement] | Refusal] = {}
    for loaded in _loaded(log, wanted):
        transaction = loaded.begun.transaction
        acts = log.all_acts(transaction)
        # The records of a call must not be older than the statements that number its attempts.
        stored = (log.stored(transaction) if acts else None) or loaded
        if given and (refusal := _too_early(stored, given)):
            found[transaction] = refusal
        elif given and given.rollbacks_of:
            calls = _rollbacks_at(given.rollbacks_of, stored, acts)
            # Read this after `acts`, so that a statement that is stored in between counts.
            history = [one.record for one in log.history(transaction)]
            found[transaction] = _judge_rollbacks(calls, history, given)
        elif given and kind is ActKind.RESOLVE:
            if verdict := _judge_resolve(stored, acts, given):
                found[transaction] = verdict
        elif verdict := _judge(kind, stored, acts, given):
            found[transaction] = verdict
    return found


def with_stopped_rollbacks(log: LogReader, service: str, query: TransactionQuery) -> Iterator[str]:
    """Yield the matches of a query that have a rollback with a forgotten key at this service."""
    matches = [one for one in log.with_forgotten_keys(service) if log.lookup(one, query)]
    for stored in _loaded(log, matches):
        if _rollbacks_at(service, stored, acts=()):
            yield stored.begun.transaction


def rollback_attempts(log: LogReader, service: str) -> list[int]:
    """Return the values of `--attempt` that a service's stopped rollbacks need, in rising order."""
    attempts = set[int]()
    for stored in _loaded(log, log.with_forgotten_keys(service)[:PARKED_MAX]):
        if calls := _rollbacks_at(service, stored, acts=()):
            transaction = stored.begun.transaction
            records = log.history(transaction) if log.all_acts(transaction) else []
            history = [one.record for one in records]
            attempts.update(_attempt_of_rollback(history, call.step) for call in calls)
    return sorted(attempts)


def _loaded(log: LogReader, transactions: Sequence[str]) -> Iterator[StoredTransaction]:
    for first in range(0, len(transactions), _LOADED_AT_ONCE):
        yield from log.load([], transactions[first : first + _LOADED_AT_ONCE])


def _with_parked_calls(log: LogReader, transactions: Sequence[str]) -> list[str]:
    parked = (one.transaction for one in log.summaries(transactions).values() if one.parked)
    codes = (*LOOKED_UP_CODES, ErrorCode.CALL_UNDER_WAY)
    return [
        summary.transaction
        for summary in filter(None, map(log.lookup, parked))
        if any(step.code in codes for step in summary.parked_steps)
    ]


def _too_early(stored: StoredTransaction, given: CallStatement) -> Refusal | None:
    """Refuse a statement about a call that is under way, unless it can mean another call."""
    steps = [step for step in steps_under_way(stored) if given.step in ("", step)]
    has_others = not given.step and (unanswered_calls(stored, ()) or stored.forgotten_rollbacks)
    if not steps or has_others:
        return None
    return Refusal(ErrorCode.CALL_UNDER_WAY, "\n".join(map(advice_under_way, steps)))


def _judge(
    kind: ActKind, stored: StoredTransaction, acts: Sequence[Act], given: CallStatement | None
) -> list[CallStatement] | Refusal:
    calls = unanswered_calls(stored, acts)
    if given and given.step:
        calls += waiting_rollbacks(stored, acts)
    awaits_loss = any(parked.code == ErrorCode.FAILOVER for parked in stored.parked)
    if given is None:
        is_refused = kind is ActKind.RETRY and calls and not awaits_loss
        return (
            _refusal("a retry could repeat a call that has taken effect", calls)
            if is_refused
            else []
        )
    if not (calls or given.step):
        is_for_steps = kind is ActKind.RETRY and stored.decided is not None
        return [CallStatement("", current_attempt(acts))] if is_for_steps else []
    if kind is ActKind.CANCEL and not any(call.is_awaited for call in calls) and not given.step:
        return []
    if given.attempt != current_attempt(acts, given.step):
        return _refusal(_REPEATED_SINCE, calls)
    if given.step and kind is ActKind.CANCEL:
        return [given]
    named = [CallStatement(one.step, one.attempt) for one in calls if given.step in ("", one.step)]
    return named or _refusal(f"step {given.step!r} is not parked with E_KEY_FORGOTTEN", calls)


def _judge_resolve(
    stored: StoredTransaction, acts: Sequence[Act], given: CallStatement
) -> list[CallStatement] | Refusal:
    """Only the resolve of a call with a forgotten key has to name its attempt."""
    calls = unanswered_calls(stored, acts)
    if given.step:
        calls += waiting_rollbacks(stored, acts)
    meant = [call for call in calls if given.step in ("", call.step)]
    # An answer about a loss advances the number too, but allows no repeat of a forgotten call.
    was_resent = any(act.kind is ActKind.RETRY and act.attempt for act in acts)
    is_first = given.attempt == 1 and not was_resent
    if not is_first and any(call.attempt != given.attempt for call in meant):
        return _refusal(_REPEATED_SINCE, meant)
    return [CallStatement(given.step, current_attempt(acts, given.step))] if meant else []


def _rollbacks_at(
    service: str, stored: StoredTransaction, acts: Sequence[Act]
) -> list[UnansweredCall]:
    calls = [*unanswered_calls(stored, acts), *waiting_rollbacks(stored, acts)]
    return [call for call in calls if call.is_rollback and call.service == service]


def _judge_rollbacks(
    calls: list[UnansweredCall], history: Sequence[Record], given: CallStatement
) -> list[CallStatement] | Refusal:
    if not calls:
        return _refusal(f"no rollback at {given.rollbacks_of} has a forgotten key", calls)
    meant = (one for one in calls if _attempt_of_rollback(history, one.step) == given.attempt)
    named = [CallStatement(one.step, one.attempt) for one in meant]
    return named or _refusal(_REPEATED_SINCE, calls)


def _attempt_of_rollback(history: Sequence[Record], step: str) -> int:
    """Count the statements about a step only from the first time that its rollback was stopped."""
    since = dropwhile(lambda record: not _stops_rollback(record, step), history)
    acts = (record for record in since if isinstance(record, Act) and record.step == step)
    return current_attempt(acts, step)


def _stops_rollback(record: Record, step: str) -> bool:
    if not isinstance(record, Parked):
        return False
    return record.step == step and record.reason_code == Reason.FORGOTTEN_ROLLBACK


def _refusal(problem: str, calls: Iterable[UnansweredCall]) -> Refusal:
    advice = [call.advice for call in calls]
    if not advice:
        return Refusal(ErrorCode.TOO_LATE, f"{problem}: `raytx show` has the present state")
    return Refusal(ErrorCode.KEY_FORGOTTEN, "\n".join([problem, *advice]))
