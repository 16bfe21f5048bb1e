"""Keeps the previous release's excused tests from running, and reports the failures of the others.

`.ci/previous` loads this as a plugin of pytest, and then runs it with the JUnit report and that release's `excused.toml`.
An excused test is never run, because it might wait until its time limit for behaviour that has changed.
"""

import sys
import tomllib
from pathlib import Path
from xml.etree import ElementTree as ET

import pytest

REASONS = ("uses internals", "pins wording", "asserted a wrong result")


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption("--excuses", type=Path, help="The file that lists the tests to leave out.")


def pytest_collection_modifyitems(config: pytest.Config, items: list[pytest.Item]) -> None:
    """Unlike `--deselect`, this spares a test whose name only begins with that of an excused one."""
    excused = _excused(config.getoption("excuses").read_text())
    items[:] = [item for item in items if not _is_among(_name_in_report(item.nodeid), excused)]


def problems(report: str, excuses: str) -> list[str]:
    cases = [case for case in ET.fromstring(report).iter("testcase") if case.find("skipped") is None]
    found = [] if cases else ["no test has run"]
    if "crashed while running" in report:
        found.append("a worker has crashed or timed out, so the remaining tests have not run")
    found += [
        f"{excuse['tests'][0]} needs a `detail`, and one of these as its `reason`: {', '.join(REASONS)}"
        for excuse in tomllib.loads(excuses).get("excuse", [])
        if excuse.get("reason") not in REASONS or not excuse.get("detail")
    ]
    failed = {
        _without_group(f"{case.get('classname')}.{case.get('name')}".strip("."))
        for case in cases
        if any(part.tag in ("failure", "error") for part in case)
    }
    excused = _excused(excuses)
    return found + [
        f"{name} fails without an excuse, so it shows a break"
        for name in sorted(failed)
        if not _is_among(name, excused)
    ]


def _excused(excuses: str) -> set[str]:
    return {test for excuse in tomllib.loads(excuses).get("excuse", []) for test in excuse["tests"]}


def _is_among(name: str, excused: set[str]) -> bool:
    """An excuse names one test, all cases of a test function, or a module that cannot be imported."""
    return name in excused or name.partition("[")[0] in excused


def _name_in_report(node_id: str) -> str:
    function, bracket, case = _without_group(node_id).partition("[")
    return function.replace(".py::", ".").replace("::", ".").replace("/", ".") + bracket + case


def _without_group(name: str) -> str:
    """xdist appends the name of the test's group."""
    return name.partition("@tests")[0]


if __name__ == "__main__":
    texts = [Path(name).read_text() for name in sys.argv[1:]]
    sys.exit("\n".join(problems(*texts)) or 0)
