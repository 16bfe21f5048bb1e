"""Runs the request builders of a saga, within the time limit.

Unlike `Outcome.results`, the results in a builder's context keep a `datetime` with a UTC offset as
a `datetime`.
"""

from __future__ import annotations

from itertools import filterfalse
from typing import Any

from raytx.app_code.time_limit import CALL_S_MAX, SPECULATION_S_MAX, TookTooLongError
from raytx.app_code.user_code import ContextMaker
from raytx.definitions.definition import AbortReason, BuilderError, Context, Step, decode_plain
from raytx.errors import DefiniteError
from raytx.limits import REQUEST_BYTES_MAX
from raytx.orchestrator.core.core_call import CoreCall
from raytx.orchestrator.core.locks.chains import may_be_misled
from raytx.orchestrator.core.state.step_progress import AnyStep
from raytx.orchestrator.core.state.transaction import Transaction
from raytx.wire.replacements import plain_name


class MisledError(Exception):
    """A builder was interrupted on results that may show only a part of another transaction."""


def logged_request(step: AnyStep) -> bytes | None:
    """Return the request that a flow has made, or None if a request builder must make it."""
    # Of a flow's steps, only those after an abort have a builder.
    return (
        None
        if isinstance(step, Step) or (step.is_performed and not step.after_commit)
        else step.request
    )


def build_request(txn: Transaction, step: AnyStep, call: CoreCall) -> bytes:
    """Build a step's request from the input and the results of the steps before it.

    A builder that is interrupted on committed values runs once more.

    Raises:
        BuilderError: the input is unreadable, the builder failed, or the request is too large.
        MisledError: the transaction must run again on committed values.
    """
    is_misled = txn.execution is not None and txn.decided is None and may_be_misled(txn.execution)
    seconds = SPECULATION_S_MAX if is_misled else CALL_S_MAX
    try:
        return call.limit.call(seconds, _build, txn, step, call.new_context)
    except TookTooLongError:
        # The builder may have been changing its arguments.
        txn.set_input(None)
        txn.forget_results()
    if is_misled:
        raise MisledError
    try:
        return call.limit.call(seconds, _build, txn, step, call.new_context)
    except TookTooLongError as error:
        advice = f"end the loop, or move work of over {CALL_S_MAX:g} s of CPU into a service"
        raise BuilderError(f"did not return{error.where}: {advice}") from None


def _build(txn: Transaction, step: Step, new_context: ContextMaker) -> bytes:
    assert txn.definition is not None
    if txn.input is None:
        # A recovered transaction may have been decided without its input being decoded.
        try:
            txn.set_input(txn.definition.decode_input(txn.begun.input))
        except DefiniteError as error:
            raise BuilderError(f"cannot read the stored input: {error.message}") from None
    results: dict[str, Any] = {}
    if names := txn.definition.reads[step.name]:
        decoded = txn.results
        for name in filterfalse(decoded.__contains__, names):
            decoded[name] = decode_plain(txn.steps[name].result or b"")
        results = dict(zip(names, map(decoded.__getitem__, names)))  # noqa: B905 - one length
    abort = None
    decided = txn.decided
    if step.after_abort and decided is not None:
        abort = AbortReason(
            decided.code, decided.message, decided.service, plain_name(decided.step)
        )
    request = step.build(Context(txn.id, txn.input, results, abort), new_context)
    if len(request) > REQUEST_BYTES_MAX:
        raise BuilderError(
            f"made a request of {len(request)} bytes, but the limit is {REQUEST_BYTES_MAX}"
        )
    return request
