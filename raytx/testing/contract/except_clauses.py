"""Finds an `except` clause that seems to catch the failure of a locking step, but does not."""

import ast
import linecache
from collections.abc import Iterator, Sequence
from functools import cache
from typing import Any

from raytx.orchestrator.app_code.coroutines import frames_of
from raytx.orchestrator.definitions.asked import FlowStep

_CATCHING = frozenset({"StepError", "BaseException"})
_MISSING = frozenset({"StepFailed", "Exception"})


def passed_clause(suspended: Sequence[Any], step: FlowStep) -> str:
    """Return a note if a locking step's failure would pass such a clause, or else "".

    `suspended` has the flow's function, followed by the branches of its gathers.
    """
    function, *branches = (list(frames_of([coroutine])) for coroutine in suspended)
    own = next((b for b in branches if any(frame.f_code is step.site.code for frame in b)), [])
    passed = ""
    for frame in reversed([*function, *own]):
        for clause in _clauses_around(frame.f_code.co_filename, frame.f_lineno):
            names = _names_in(clause)
            if names & _CATCHING:
                return ""
            if names & _MISSING and not passed:
                passed = f"`except {max(names & _MISSING)}` in line {clause.lineno}"
                passed += f" of {frame.f_code.co_name}"
    return passed and (
        f"{passed} does not catch a failure of transact_{step.operation}, "
        "which aborts the flow: write `except StepError` to catch the failure of any step"
    )


def _clauses_around(file: str, line: int) -> Iterator[ast.ExceptHandler]:
    """Yield the clauses that an exception from a line meets, in order."""
    for statement in _tries_in(file):
        if statement.body[0].lineno <= line <= (statement.body[-1].end_lineno or 0):
            yield from statement.handlers


@cache
def _tries_in(file: str) -> list[ast.Try]:
    """Return a file's `try` statements, inner ones first; none if its source is unavailable."""
    try:
        tree = ast.parse("".join(linecache.getlines(file)))
    except SyntaxError:
        return []
    return [node for node in ast.walk(tree) if isinstance(node, ast.Try)][::-1]


def _names_in(clause: ast.ExceptHandler) -> set[str]:
    nodes = ast.walk(clause.type) if clause.type else ()
    return {getattr(node, "id", "") or getattr(node, "attr", "") for node in nodes}
