"""The fixtures that raytx gives to its users' tests."""

import subprocess
import sys
from pathlib import Path

from polling import WAIT_S
from system.deploy.in_process import inn

USERS_TESTS = """
import pytest
from system.deploy.in_process.inn import app, book, booked

@pytest.fixture
def raytx_app():
    return app

@pytest.mark.parametrize("room", ["R1", "R2"])
def test_each_test_has_its_own_data(raytx_client, room):
    book(raytx_client, room)
    assert booked(raytx_client) == [room]

def test_a_restart(raytx_connect):
    with raytx_connect(app) as client:
        book(client, "R1")
    assert booked(raytx_connect(app)) == ["R1"]
"""


def test_the_fixtures_give_each_test_a_fresh_deployment(tmp_path: Path) -> None:
    (tmp_path / "test_inn.py").write_text(USERS_TESTS)
    options = ["-p", "raytx.pytest_plugin", "-W", "error", "--basetemp", "temporary"]
    ended = subprocess.run(
        [sys.executable, "-m", "pytest", *options, "test_inn.py"],
        cwd=tmp_path,
        env=inn.environment(PYTEST_ADDOPTS="", PYTEST_DISABLE_PLUGIN_AUTOLOAD="1"),
        capture_output=True,
        text=True,
        timeout=WAIT_S,
        check=False,
    )
    assert "3 passed" in ended.stdout, ended.stdout
    assert list(tmp_path.rglob("*.ballast")) == []


def test_the_tests_in_a_data_directorys_copy_of_the_code_are_not_collected(tmp_path: Path) -> None:
    (tmp_path / "data/code").mkdir(parents=True)
    (tmp_path / "data/deployment.json").touch()
    for name in ("test_own.py", "data/code/test_copied.py"):
        (tmp_path / name).write_text("def test_one(): ...")
    ended = subprocess.run(
        [sys.executable, "-m", "pytest", "-p", "raytx.pytest_plugin", "--collect-only"],
        cwd=tmp_path,
        env=inn.environment(PYTEST_ADDOPTS="", PYTEST_DISABLE_PLUGIN_AUTOLOAD="1"),
        capture_output=True,
        text=True,
        timeout=WAIT_S,
        check=False,
    )
    assert "1 test collected" in ended.stdout, ended.stdout


def test_loading_the_plugin_imports_no_library_and_no_other_part_of_raytx() -> None:
    program = (
        "import sys, pytest; before = set(sys.modules); import raytx.pytest_plugin; "
        "print(*sorted(one for one in set(sys.modules) - before "
        "if one.partition('.')[0] not in sys.stdlib_module_names))"
    )
    loaded = subprocess.check_output([sys.executable, "-c", program], text=True).split()
    assert loaded == ["raytx", "raytx.pytest_plugin"]
