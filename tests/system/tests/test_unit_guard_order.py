"""The guard's verdict on a test does not depend on which tests run before or after it."""

import os
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

import unit_guard

SERVER_TEST = """
import os, pytest

@pytest.fixture(scope="session")
def server():
    yield
    os.system("touch stopped")

def test_server(server): pass
"""
PROBING_MODULE = """
import socket
from os import system

with socket.socket(socket.AF_UNIX) as probe:
    probe.bind("probe")
"""


def run_guarded(folder: Path, files: dict[str, str], *options: str) -> str:
    """Run the tests among `files` in the given order, and return pytest's output."""
    shutil.copy(unit_guard.__file__, folder / "conftest.py")
    for name, text in files.items():
        (folder / name).parent.mkdir(exist_ok=True)
        (folder / name).write_text(text)
    return subprocess.run(
        [sys.executable, "-m", "pytest", "-q", *options, *(one for one in files if "test_" in one)],
        cwd=folder,
        env=os.environ
        | {
            "PYTEST_ADDOPTS": "",
            "PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1",
            "PYTHONPATH": "site-packages",
        },
        capture_output=True,
        text=True,
        check=False,
    ).stdout


@pytest.mark.parametrize(
    "last",
    [
        "def test_last(): pass",
        "import pytest\n@pytest.mark.skip\ndef test_last(): pass",
        "def test_last(): assert False\ndef test_not_reached(): pass",
    ],
    ids=["passes", "is skipped", "ends the run early"],
)
def test_servers_can_stop_after_the_last_unit_test(tmp_path: Path, last: str) -> None:
    output = run_guarded(tmp_path, {"test_server.py": SERVER_TEST, "unit/test_last.py": last}, "-x")
    assert (tmp_path / "stopped").exists(), output


def test_the_last_unit_tests_own_fixtures_stay_guarded(tmp_path: Path) -> None:
    output = run_guarded(tmp_path, {"unit/test_last.py": SERVER_TEST.replace("session", "module")})
    assert "called os.system" in output


def test_a_unit_test_may_be_the_first_to_import_a_library(tmp_path: Path) -> None:
    files = {
        "site-packages/probing.py": PROBING_MODULE,
        "unit/test_first.py": "def test_first(): import probing",
        "test_later.py": "def test_later(): import probing; probing.system('true')",
    }
    assert "2 passed in" in run_guarded(tmp_path, files)


def test_imports_of_the_projects_modules_stay_guarded(tmp_path: Path) -> None:
    files = {"probing.py": PROBING_MODULE, "unit/test_first.py": "def test_first(): import probing"}
    assert "called socket.bind" in run_guarded(tmp_path, files)
