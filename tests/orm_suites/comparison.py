"""Compares what a test has done inside a step with what it has done in a plain run."""

import tomllib
from dataclasses import dataclass
from enum import StrEnum
from pathlib import Path

EXPECTED = Path(__file__).with_name("expected.toml")


@dataclass(frozen=True)
class Result:
    """One run of one test.

    Attributes:
        error: the exception that the test has raised, or "" if it has passed.
        before: the committed rows of each table before the test.
        after: the same, after the test.
        code: the code with which the flow has aborted, or "".
        message: the message of that abort.
        has_joined: whether the test has used the step's connection.
        warning: what the service has warned of during the test, or "".
    """

    error: str
    before: dict[str, list[str]]
    after: dict[str, list[str]]
    code: str = ""
    message: str = ""
    has_joined: bool = True
    warning: str = ""


class Kind(StrEnum):
    EQUAL = "equal"
    # raytx has failed the step, and has said what to change.
    REFUSED = "refused"
    # The test's own exception has failed the step. The manual must describe the cause.
    BY_DESIGN = "by design"
    # The rows differ, and raytx has warned of a write that earlier releases allowed.
    WARNED = "warned"
    SILENT = "silent"
    # The step was retried or timed out, or the test does not even pass in the plain run.
    UNCLEAR = "unclear"
    LEFT_OUT = "left out"


def kind_of(plain: Result, step: Result) -> Kind:
    wrong = Kind.WARNED if step.warning else Kind.SILENT
    if not step.code:
        if bool(plain.error) != bool(step.error) or plain.after != step.after:
            return wrong
        return Kind.EQUAL if step.has_joined else Kind.LEFT_OUT
    if step.after != step.before:
        return wrong
    if plain.error:
        return Kind.UNCLEAR
    kinds = {"E_SERVICE_DEFINITION": Kind.REFUSED, "TEST_RAISED": Kind.BY_DESIGN}
    return kinds.get(step.code, Kind.UNCLEAR)


def problems_of(plain: dict[str, Result], step: dict[str, Result], groups: list[dict]) -> list[str]:
    """Describe each silent, unclear or unlisted difference, and each entry that is out of date."""
    listed = {test: group for group in groups for test in group["tests"]}
    problems = [f"{test}: ran only once" for test in sorted(plain.keys() ^ step.keys())]
    problems += [f"{test}: listed, but did not run" for test in sorted(listed.keys() - step.keys())]
    for test in sorted(plain.keys() & step.keys()):
        kind = kind_of(plain[test], step[test])
        if not _is_expected(kind, step[test], listed.get(test)):
            status = "listed otherwise" if test in listed else "not listed"
            problems.append(f"{test}: {kind}, {status}: {_details(plain[test], step[test])}")
    return problems


def expected_groups() -> list[dict]:
    return tomllib.loads(EXPECTED.read_text(encoding="utf-8"))["difference"]


def _is_expected(kind: Kind, step: Result, group: dict | None) -> bool:
    if group is None:
        return kind in (Kind.EQUAL, Kind.LEFT_OUT)
    may_be_listed = kind in (Kind.REFUSED, Kind.BY_DESIGN, Kind.WARNED)
    message = step.warning if kind is Kind.WARNED else step.message
    return may_be_listed and kind == group["kind"] and group["message"] in message


def _details(plain: Result, step: Result) -> str:
    if step.code and step.after == step.before:
        return f"{step.code}: {step.message} (plain run: {plain.error or 'passed'})"
    expected = step.before if step.code else plain.after
    rows = [
        f"{table} has {step.after.get(table)} instead of {expected.get(table)}"
        for table in sorted(expected.keys() | step.after.keys())
        if step.after.get(table) != expected.get(table)
    ]
    return "; ".join([step.code or "committed", f"plain run: {plain.error or 'passed'}", *rows])
