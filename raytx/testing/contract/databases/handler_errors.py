"""Finds the handlers that raise for every request, so that no order can commit through them.

A deployment turns a violated constraint into an abort. That is no refusal by the handler, though.
"""

from __future__ import annotations

import re
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Final, NamedTuple

from raytx.actors.runtime.databases.adapters.errors import diagnosis_in
from raytx.actors.runtime.databases.lanes.lane import DatabaseLane, Shared
from raytx.actors.runtime.databases.port import SpecialCase
from raytx.actors.runtime.databases.protocol import jobs
from raytx.hazards.rules import Hazard, HazardRules, tagged
from raytx.testing.contract.databases.joined_steps import joined_name
from raytx.wire.messages import Command, Kind
from raytx.wire.step_names import StepKind, kind_of, query_method

_UNACCEPTED: Final = re.compile(r"(\S+) accepted no request")
# The errors of foreign keys and unique keys: PostgreSQL's SQLSTATEs, and MySQL's numbers.
_KEY_STATES: Final = ("23001", "23503", "23505")
_KEY_NUMBERS: Final = (1022, 1062, 1451, 1452, 1586)
_Result = jobs.Answer | jobs.Failure


class _Error(NamedTuple):
    failure: jobs.Failure
    # Whether it may only mean that the seed rows do not fit the examples.
    is_of_key: bool


class HandlerErrors:
    """What each operation of one service has done so far."""

    def __init__(self) -> None:
        self._accepted: set[str] = set()
        self._errors: dict[str, _Error] = {}
        # The messages of the errors that are not those of keys, by operation and request.
        self._mistakes: dict[tuple[str, bytes], str] = {}

    def note(self, command: Command, result: _Result, error: BaseException | None) -> None:
        name = joined_name(command.operation)
        found = diagnosis_in(error) if error else None
        if isinstance(result, jobs.Answer):
            if not result.code:
                self._accepted.add(name)
            return
        if result.cause in jobs.CONFLICTS or (found and found.case is SpecialCase.CANCELLED):
            return
        is_of_key = found is not None and _is_of_key(found.error)
        if not is_of_key:
            self._mistakes[name, command.request] = result.message
        self._note_error(name, _Error(result, is_of_key))

    def add(self, other: HandlerErrors) -> None:
        self._accepted |= other._accepted
        for name, error in other._errors.items():
            self._note_error(name, error)
        self._mistakes = other._mistakes | self._mistakes

    @contextmanager
    def apart(self) -> Iterator[HandlerErrors]:
        """Note the block's steps in another object, which has them after the block."""
        own = HandlerErrors()
        self._swap(own)
        try:
            yield own
        finally:
            self._swap(own)

    @contextmanager
    def ignoring(self) -> Iterator[None]:
        """Forget the errors of the block's steps."""
        errors = dict(self._errors)
        mistakes = dict(self._mistakes)
        try:
            yield
        finally:
            self._errors = errors
            self._mistakes = mistakes

    def mistake_in(self, operation: str, request: bytes) -> str:
        """Return what this request has raised, unless that is nothing or the error of a key."""
        return self._mistakes.get((joined_name(operation), request), "")

    def has_accepted(self, operation: str) -> bool:
        return joined_name(operation) in self._accepted

    def failure_of(self, operation: str) -> jobs.Failure | None:
        """Return the failure of an operation that has raised, and has never accepted a request."""
        error = self._errors.get(joined_name(operation))
        return None if error is None or self.has_accepted(operation) else error.failure

    def remark_on(self, operation: str, rules: HazardRules, where: str) -> str:
        """Describe an operation that has accepted nothing. `where` is the place of seed rows."""
        error = self._errors.get(joined_name(operation))
        if error and not error.is_of_key and rules.refuses(Hazard.FAILING_HANDLER):
            return always_raises(handler_name(operation), error.failure.message, where)
        raised = f". It raised {error.failure.message}" if error else ""
        return (
            f"{handler_name(operation)} accepted no request, so little was checked: add an example "
            f"that reaches it, and the rows that it needs to {where}{raised}"
        )

    def _note_error(self, name: str, error: _Error) -> None:
        if name not in self._errors or self._errors[name].is_of_key:
            self._errors[name] = error

    def _swap(self, other: HandlerErrors) -> None:
        self.__dict__, other.__dict__ = other.__dict__, self.__dict__


class WatchedLane(DatabaseLane):
    """Tells `errors` how each step has ended, with the exception, of which a `Failure` has less."""

    def __init__(self, shared: Shared, errors: HandlerErrors) -> None:
        super().__init__(shared)
        self._errors = errors
        self._raised: BaseException | None = None

    def _run(self, run: jobs.Run) -> _Result:
        result = super()._run(run)
        if run.command.kind is Kind.PREPARE:
            self._errors.note(run.command, result, self._raised)
        self._raised = None
        return result

    def _failure_of(self, command: Command, error: BaseException) -> jobs.Failure:
        self._raised = error
        return super()._failure_of(command, error)


def always_raises(name: str, message: str, where: str) -> str:
    text = (
        f"{name} accepted no request, and raised {message}. An unhandled error is no refusal: "
        f"correct the handler, or add the rows that it needs to {where}"
    )
    return tagged(Hazard.FAILING_HANDLER, text)


def handler_name(operation: str) -> str:
    return query_method(operation) if kind_of(operation) is StepKind.QUERY else operation


def unaccepted_in(remark: str) -> str:
    """Return the `handler_name` if a remark says that it has accepted nothing, or else ""."""
    return found[1] if (found := _UNACCEPTED.match(remark)) else ""


def _is_of_key(error: Exception) -> bool:
    is_on_postgres = getattr(error, "sqlstate", None) in _KEY_STATES
    return is_on_postgres or getattr(error, "number", None) in _KEY_NUMBERS
