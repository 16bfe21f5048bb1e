"""`.ci/previous` accepts only the failures that are listed with a reason."""

import pytest

from release.previous import left_out, problems

PASSED = '<testcase classname="tests.test_a" name="test_b[1]"/>'
FAILED = '<testcase classname="tests.test_a" name="test_b[2]@tests/test_a.py"><failure/></testcase>'
CRASHED = FAILED.replace(
    "<failure/>", """<error message="worker 'gw3' crashed while running 'test_b'"/>"""
)
NOT_IMPORTED = '<testcase classname="" name="tests.test_a"><error/></testcase>'


def excuse(test, reason="pins wording"):
    return f'[[excuse]]\nreason = "{reason}"\ndetail = "The message has changed."\ntests = ["tests.{test}"]'


@pytest.mark.parametrize(
    ("cases", "excuses"),
    [
        (PASSED, ""),
        (PASSED + FAILED, excuse("test_a.test_b")),
        (FAILED, excuse("test_a.test_b[2]")),
        (NOT_IMPORTED, excuse("test_a")),
    ],
)
def test_an_excused_failure_is_accepted(cases, excuses):
    assert problems(f"<testsuite>{cases}</testsuite>", excuses) == []


@pytest.mark.parametrize(
    ("cases", "excuses", "expected"),
    [
        (FAILED, "", "shows a break"),
        (NOT_IMPORTED, "", "shows a break"),
        (FAILED, excuse("test_a"), "shows a break"),
        (FAILED, excuse("test_a.test_b[3]"), "shows a break"),
        (FAILED, excuse("test_a.test_b", "flaky"), "as its `reason`"),
        (PASSED, excuse("test_a.test_b"), "remove its excuse"),
        ("", "", "no test has run"),
        (CRASHED, excuse("test_a.test_b"), "have not run"),
    ],
)
def test_anything_else_is_reported(cases, excuses, expected):
    (found,) = problems(f"<testsuite>{cases}</testsuite>", excuses)
    assert expected in found


def test_only_an_excused_test_that_hangs_is_left_out():
    excuses = f"{excuse('test_a.test_b')}\n{excuse('unit.test_a.test_c[0.5]')}\nhangs = true"
    assert left_out(excuses) == ["tests/unit/test_a.py::test_c[0.5]"]
