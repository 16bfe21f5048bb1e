"""Compares the failures of the previous release's tests with the list of those that are no break.

`.ci/previous` runs this with a JUnit report and that release's `excused.toml`. Without a report, it lists the tests to leave out.
"""

import sys
import tomllib
from pathlib import Path
from xml.etree import ElementTree as ET

REASONS = ("uses internals", "pins wording", "asserted a wrong result")


def left_out(excuses: str) -> list[str]:
    """Return pytest's ids of the excused tests that would fail only at their time limits."""
    found = []
    for excuse in tomllib.loads(excuses).get("excuse", []):
        for test in excuse["tests"] if excuse.get("hangs") else ():
            name, bracket, case = test.partition("[")
            *path, function = name.split(".")
            found.append(f"{'/'.join(path)}.py::{function}{bracket}{case}")
    return found


def problems(report: str, excuses: str) -> list[str]:
    """An excuse names one test, all cases of a test function, or a module that cannot be imported."""
    has_failed: dict[str, bool] = {}
    for case in ET.fromstring(report).iter("testcase"):
        if case.find("skipped") is None:
            # xdist appends the name of the test's group.
            name = f"{case.get('classname')}.{case.get('name')}".partition("@tests")[0].strip(".")
            has_failed[name] = has_failed.get(name, False) or any(
                part.tag in ("failure", "error") for part in case
            )
    found = [] if has_failed else ["no test has run"]
    if "crashed while running" in report:
        found.append("a worker has crashed or timed out, so the remaining tests have not run")
    unexcused = {name for name, failed in has_failed.items() if failed}
    for excuse in tomllib.loads(excuses).get("excuse", []):
        if excuse.get("reason") not in REASONS or not excuse.get("detail"):
            found.append(
                f"{excuse['tests'][0]} needs a `detail`, and one of these as its `reason`: {', '.join(REASONS)}"
            )
        for test in excuse["tests"]:
            covered = {name for name in has_failed if test in (name, name.partition("[")[0])}
            if covered and not any(has_failed[name] for name in covered):
                found.append(f"{test} passes: remove its excuse")
            unexcused -= covered
    return found + [
        f"{name} fails without an excuse, so it shows a break" for name in sorted(unexcused)
    ]


if __name__ == "__main__":
    texts = [Path(name).read_text() for name in sys.argv[1:]]
    if len(texts) == 1:
        sys.stdout.writelines(f"{test}\n" for test in left_out(*texts))
    else:
        sys.exit("\n".join(problems(*texts)) or 0)
