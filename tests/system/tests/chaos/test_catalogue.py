"""The catalogue of failures, its marks, and the command that says which rows never occurred."""

from __future__ import annotations

import ast
import json
import os
import subprocess
import sys
from pathlib import Path

import pytest

from chaos import catalogue as command
from chaos.catalogue import Occurrences
from simulation.engine.failure_catalogue import FAILURES, REASONS_MAX, ROWS, Made, Marks

TESTS = Path(__file__).resolve().parents[3]


def rows_of_tests() -> set[str]:
    """Every catalogue row that some test claims to cause."""
    found = set()
    texts = (path.read_text() for path in TESTS.rglob("test_*.py"))
    for text in (text for text in texts if "occurred(" in text):
        for node in ast.walk(ast.parse(text)):
            if (
                isinstance(node, ast.Call)
                and isinstance(node.func, ast.Name)
                and node.func.id == "occurred"
            ):
                found |= {
                    argument.value for argument in node.args if isinstance(argument, ast.Constant)
                }
    return found


def everything() -> Marks:
    return Marks(dict.fromkeys(ROWS, 1))


def test_no_two_failures_have_the_same_number() -> None:
    assert len(ROWS) == len(FAILURES)


def test_every_row_of_the_catalogue_is_tested_somewhere() -> None:
    assert [row.number for row in ROWS.values() if not row.made] == []
    assert [
        row.number for row in ROWS.values() if (row.made == (Made.CHAOS,)) is not bool(row.command)
    ] == []
    assert sum(bool(row.reason) for row in ROWS.values()) <= REASONS_MAX


def test_tests_cover_the_rows_that_the_catalogue_assigns_to_them() -> None:
    assert rows_of_tests() == {row.name for row in ROWS.values() if Made.TEST in row.made}


def test_marks_add_up_and_reject_unknown_failures(tmp_path: Path) -> None:
    marks = Marks({"1": 2})
    marks.fire("shard_crash_before_begun")
    marks.add({"10b": 4})
    assert marks.counts == {"1": 3, "10b": 4}
    with pytest.raises(KeyError, match="no row '68'"):
        marks.fire("68")
    for by in ("a run", "another run", "a run"):
        marks.to_file(tmp_path / "marks", by)
    occurrences = Occurrences()
    occurrences.read(tmp_path / "marks")
    assert occurrences.by_row["1"] == {"a run": 6, "another run": 3}
    assert set(occurrences.missing()) == {
        number for number, row in ROWS.items() if not row.reason
    } - {"1", "10b"}


@pytest.mark.parametrize(
    ("line", "error"),
    [
        ("not JSON", ValueError),
        ('{"by": "x"}', ValueError),
        ('{"by": "x", "marks": {"1": "often"}}', ValueError),
        ('{"by": "x", "marks": {"68": 1}}', KeyError),
        ("[]", ValueError),
    ],
)
def test_an_invalid_file_of_marks_is_refused(
    tmp_path: Path, line: str, error: type[Exception]
) -> None:
    (tmp_path / "marks").write_text(line + "\n")
    with pytest.raises(error):
        Occurrences().read(tmp_path / "marks")


def test_a_row_that_never_occurred_fails_the_command(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    path = tmp_path / "marks"
    everything().to_file(path, "all")
    assert command.main(["--seeds", "0", "--marks", str(path)]) == 0
    assert f"{len(ROWS)} of {len(ROWS)} rows occurred" in capsys.readouterr().out
    path.unlink()
    Marks({row: 1 for row in ROWS if row != "42"}).to_file(path, "all but one")
    assert command.main(["--seeds", "0", "--marks", str(path)]) == 1
    assert "never occurred: 42" in capsys.readouterr().out


def test_saved_marks_are_judged_by_a_later_run(tmp_path: Path) -> None:
    first, saved, second = (tmp_path / name for name in ("first", "saved", "second"))
    Marks({row: 1 for row in ROWS if row != "42"}).to_file(first, "all but one")
    Marks({"42": 1}).to_file(second, "the last one")
    assert command.main(["--seeds=0", f"--marks={first}", f"--save={saved}"]) == 0
    assert command.main(["--seeds=0", f"--marks={saved}"]) == 1
    assert command.main(["--seeds=0", f"--marks={saved}", f"--marks={second}"]) == 0


def test_failures_of_chaos_runs_are_skipped_only_on_request(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    path = tmp_path / "marks"
    report = tmp_path / "report"
    Marks({row.number: 1 for row in ROWS.values() if not row.command}).to_file(
        path, "without chaos"
    )
    asked = ["--seeds", "0", "--marks", str(path)]
    assert command.main(asked) == 1
    assert command.main([*asked, "--short"]) == 0
    assert (
        "left to chaos runs: 81 (python -m tests.chaos.modes --zombies 2)"
        in capsys.readouterr().out
    )
    for ok, lost, expected in ((True, 2, 0), (False, 2, 1), (True, 0, 1)):
        report.write_text(
            json.dumps(
                {
                    "ok": ok,
                    "counted": {"nodes_lost": lost, "zombie_shards": lost},
                    "other_faults": {},
                }
            )
        )
        assert command.main([*asked, "--chaos", str(report)]) == expected


def test_a_test_records_its_failures_only_once_it_has_passed(tmp_path: Path) -> None:
    (tmp_path / "conftest.py").write_text((TESTS / "conftest.py").read_text())
    (tmp_path / "test_some.py").write_text("""
def test_passes(occurred): occurred("database_lost_or_older", "corrupt_message")
def test_fails(occurred):
    occurred("disk_lost")
    assert False
def test_unknown(occurred): occurred("no_such_failure")
def test_not_its_own(occurred): occurred("one_way_cut")
""")
    marks = tmp_path / "marks.jsonl"
    options = [
        "-q",
        "-p",
        "no:cacheprovider",
        "-p",
        "no:asyncio",
        "--rootdir",
        str(tmp_path),
        "--marks",
        str(marks),
    ]
    done = subprocess.run(
        [sys.executable, "-m", "pytest", *options, str(tmp_path)],
        capture_output=True,
        text=True,
        cwd=tmp_path,
        check=False,
        env=os.environ | {"PYTHONPATH": os.pathsep.join([str(TESTS.parent), str(TESTS)])},
    )
    assert "3 failed, 1 passed" in done.stdout
    (line,) = marks.read_text().splitlines()
    assert json.loads(line) == {"by": "test_some.py::test_passes", "marks": {"25": 1, "41": 1}}
