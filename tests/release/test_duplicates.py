"""`.ci/previous` leaves out a test file only if nothing that it uses has changed."""

from pathlib import Path

import pytest

from release.duplicates import duplicates

FILES = {
    "bank/test_pay.py": "from bank import (\n    rig as r,\n)\nAPP = 'bank.apps:app'",
    "bank/rig.py": "from tests.clock import now", "clock.py": "import bank.rig", "bank/apps.py": "", "bank/__init__.py": "",
    "bank/conftest.py": "", "conftest.py": "import servers\nimport distribution", "servers.py": ""}


def left_out(tmp_path, old, present):
    for folder, files in (("old", old), ("present", present)):
        for name, text in files.items():
            (path := tmp_path / folder / name).parent.mkdir(parents=True, exist_ok=True)
            path.write_text(text)
    return [path.name for path in duplicates(tmp_path / "old", tmp_path / "present")]


@pytest.mark.parametrize("name", ["bank/unused.py", "shop/conftest.py", "distribution.py"])
def test_a_file_is_left_out_despite_an_unrelated_change(tmp_path, name):
    assert left_out(tmp_path, FILES | {name: "old"}, FILES | {name: "new"}) == ["test_pay.py"]


@pytest.mark.parametrize("name", FILES)
def test_a_file_runs_if_something_that_it_uses_has_changed_or_gone(tmp_path, name):
    assert left_out(tmp_path / "changed", FILES, FILES | {name: "new"}) == []
    assert left_out(tmp_path / "gone", FILES, {other: FILES[other] for other in FILES if other != name}) == []


@pytest.mark.parametrize("text", ["Path(__file__).with_name('rates.csv')", "open('docs/pay.md')", "from benchmarks import orders"])
def test_a_file_runs_if_its_rig_may_read_other_files(tmp_path, text):
    files = FILES | {"clock.py": text}
    assert left_out(tmp_path, files, files) == []


def test_the_modules_that_all_tests_share_do_not_make_every_file_run():
    tests = Path(__file__).parents[1]
    assert duplicates(tests, tests)
