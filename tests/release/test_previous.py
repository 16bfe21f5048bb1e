"""`.ci/previous` accepts only the failures that are listed with a reason."""

import shutil

import pytest

from integration.user_programs import run
from release import previous
from release.previous import problems

PASSED = '<testcase classname="tests.test_a" name="test_b[1]"/>'
FAILED = '<testcase classname="tests.test_a" name="test_b[2]@tests/test_a.py"><failure/></testcase>'
CRASHED = FAILED.replace(
    "<failure/>", """<error message="worker 'gw3' crashed while running 'test_b'"/>"""
)
NOT_IMPORTED = '<testcase classname="" name="tests.test_a"><error/></testcase>'
OLD_TESTS = """
import pytest

@pytest.mark.parametrize("case", [1, 2])
def test_b(case): ...

def test_b_too(): ...

@pytest.mark.parametrize("case", ["a/0.5", 1])
def test_c(case): ...
"""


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
        ("", "", "no test has run"),
        (CRASHED, excuse("test_a.test_b"), "have not run"),
    ],
)
def test_anything_else_is_reported(cases, excuses, expected):
    (found,) = problems(f"<testsuite>{cases}</testsuite>", excuses)
    assert expected in found


def test_exactly_the_excused_tests_are_left_out(tmp_path):
    (tmp_path / "tests").mkdir()
    (tmp_path / "tests/test_a.py").write_text(OLD_TESTS)
    (tmp_path / "excused.toml").write_text(f"{excuse('test_a.test_b')}\n{excuse('test_a.test_c[a/0.5]')}")
    shutil.copy(previous.__file__, tmp_path / "excusing.py")
    options = ["--disable-plugin-autoload", "-p", "excusing", "--excuses=excused.toml"]
    listed = run(tmp_path, "-m", "pytest", "--collect-only", "-q", *options)
    assert [line.partition("::")[2] for line in listed if "::" in line] == ["test_b_too", "test_c[1]"]
