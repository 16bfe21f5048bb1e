"""Runs a handler again at once, if it may have failed only because of a policy of its lender.

- Django's outermost `atomic()` checks deferred keys, so that the app can catch a violation. A
  handler that stores a child before its parent instead needs them checked only at its end.
- Many idle writers overlap, so that they finish in time. If that would change their result, they
  must take turns after all.
"""

from collections.abc import Callable
from dataclasses import replace

from raytx.actors.runtime.databases.postgres.session import AppSession
from raytx.actors.runtime.databases.protocol.jobs import Answer
from raytx.lending.drivers.driver_errors import database_error, may_pass
from raytx.lending.lender import KeyChecks, Lender

Result = Answer | BaseException


def with_second_run(session: AppSession, run: Callable[[], Result]) -> Result:
    """`run` calls the handler, and undoes the step unless it succeeds."""
    first = run()
    if _is_final(first):
        return first
    if session.has_overlapped:
        return _run_with(replace(session.lender, overlaps_writers=False), session, run)
    if not session.has_violated_key:
        return first
    second = _run_with(replace(session.lender, key_checks=KeyChecks.NONE), session, run)
    is_only_answer = isinstance(second, Answer) and not isinstance(first, Answer)
    # If the key is still violated, the handler's own reaction to that stands.
    return second if _is_final(second) or is_only_answer or not session.has_violated_key else first


def _is_final(result: Result) -> bool:
    """Whether the step has succeeded, or has met a conflict or an outage."""
    if isinstance(result, Answer):
        return not result.code
    return bool((cause := database_error(result)) and may_pass(cause))


def _run_with(lender: Lender, session: AppSession, run: Callable[[], Result]) -> Result:
    usual, session.lender = session.lender, lender
    try:
        return run()
    finally:
        session.lender = usual
