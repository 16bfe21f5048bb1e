"""`import raytx`, the import names of the first release, and user modules of the same names."""

from __future__ import annotations

import os
import pickle
import subprocess
import sys
from pathlib import Path

import pytest

import raytx
from polling import WAIT_S
from raytx import testing
from raytx.old_names import MOVED
from raytx.orchestrator.application.app import same_app
from raytx.orchestrator.values.class_names import class_named

ROOT = Path(__file__).resolve().parents[2]


def run(code: str, directory: Path) -> str:
    """Return the output of a program that is started in a directory, as a user's is."""
    surroundings = {name: value for name, value in os.environ.items() if name != "PYTHONPATH"}
    done = subprocess.run(
        [sys.executable, "-c", code],
        cwd=directory,
        env=surroundings,
        capture_output=True,
        text=True,
        timeout=WAIT_S,
        check=False,
    )
    assert done.returncode == 0, done.stderr
    return done.stdout.strip()


def run_each(codes: list[tuple[str, Path]]) -> list[str]:
    """Return the line that each program prints in its directory.

    Each program runs in a child of one process that has imported the libraries but not raytx.
    """
    return run(
        f"""
import os, msgspec, pydantic
for code, directory in {[(code, str(directory)) for code, directory in codes]}:
    if os.fork() == 0:
        os.chdir(directory)
        exec(code, {{}})
        raise SystemExit
    assert os.wait()[1] == 0
""",
        codes[0][1],
    ).splitlines()


def test_every_public_name_can_be_imported() -> None:
    assert [name for name in raytx.__all__ if not hasattr(raytx, name)] == []
    assert [name for name in testing.__all__ if not hasattr(testing, name)] == []


OLD_NAMES = {
    "orchestrator.errors": "raytx.orchestrator.errors",
    "actors.service": "raytx.actors.service",
    "actors.orders": "raytx.actors.shop",
    "actors.bank": "raytx.actors.bank",
    "orchestrator.client": "raytx.client",
    "orchestrator.log.finding": "raytx.orchestrator.transaction_log.queries",
    "orchestrator.protocol.messages": "raytx.orchestrator.core.messages",
}


@pytest.mark.parametrize("elsewhere", [True, False], ids=["beside nothing", "in a checkout"])
def test_an_old_import_name_gives_the_same_module(elsewhere: bool, tmp_path: Path) -> None:
    codes = [
        f"""
import sys
from importlib import import_module
pairs = {[(old, now) for old, now in OLD_NAMES.items() if old.startswith(package)]}
print([import_module(old) is import_module(now) is sys.modules[old] for old, now in pairs])
"""
        for package in ("actors", "orchestrator")
    ]
    directory = tmp_path if elsewhere else ROOT
    found = run_each([(code, directory) for code in codes])
    assert found == [str([True] * 3), str([True] * 4)]


def test_a_moved_module_can_be_imported_from_its_old_package(tmp_path: Path) -> None:
    codes = [
        f"from {package} import {last} as module; print(module.__name__)"
        for package, _, last in (old.rpartition(".") for old in MOVED)
    ]
    found = run("\n".join(codes), tmp_path).splitlines()
    assert found == [f"raytx.{now}" for now in MOVED.values()]


def test_a_class_is_the_same_under_both_import_names(tmp_path: Path) -> None:
    code = "from actors.service import Service as A; from raytx import Service as B; print(A is B)"
    assert run(code, tmp_path) == "True"


def test_an_old_module_runs_as_a_program(tmp_path: Path) -> None:
    done = subprocess.run(
        [sys.executable, "-m", "loadgen.cli", "--help"],
        cwd=tmp_path,
        capture_output=True,
        check=False,
    )
    assert done.returncode == 0, done.stderr


@pytest.mark.parametrize("folder", [True, False])
def test_a_users_module_with_an_old_name_does_not_shadow_raytx(
    folder: bool, tmp_path: Path
) -> None:
    codes = []
    for name in ("actors", "orchestrator", "loadgen"):
        own = tmp_path / name / (f"{name}/__init__.py" if folder else f"{name}.py")
        own.parent.mkdir(parents=True)
        own.write_text("MINE = 1\n")
        code = (
            f"import {name}; from raytx.orchestrator.application.app import load_app as load; "
            f"print({name}.MINE, load('actors.orders:app') is load('raytx.actors.shop:app'))"
        )
        codes.append((code, tmp_path / name))
    assert run_each(codes) == ["1 True"] * len(codes)


@pytest.mark.parametrize("is_installed", [False, True], ids=["no __init__", "later on the path"])
def test_a_projects_folder_comes_before_the_old_names(is_installed: bool, tmp_path: Path) -> None:
    for name in ("actors", "orchestrator", "loadgen"):
        folder = tmp_path / "project" / name
        folder.mkdir(parents=True)
        modules = ["worker", "models", "__init__"] if is_installed else ["worker", "models"]
        for module in modules:
            (folder / f"{module}.py").write_text("MINE = 1\n")
    code = """
import sys, raytx.actors.models
sys.path.append("project")
import actors.worker, orchestrator.worker, loadgen.worker
from actors import models
from actors.service import Service
from orchestrator import connect
print(actors.worker.MINE + orchestrator.worker.MINE + loadgen.worker.MINE + models.MINE)
print(Service is raytx.Service, connect is raytx.connect)
"""
    assert run(code, tmp_path if is_installed else tmp_path / "project") == "4\nTrue True"


@pytest.mark.parametrize(
    ("one", "other", "same"),
    [
        ("actors.orders:app", "raytx.actors.shop:app", True),
        ("raytx.actors.bank:app", "actors.bank:app", True),
        ("trips:app", "trips:app", True),
        ("trips:app", "raytx.trips:app", False),
        ("actors.orders:app", "actors.bank:app", False),
    ],
)
def test_old_and_new_import_paths_name_the_same_app(one: str, other: str, same: bool) -> None:
    assert same_app(one, other) is same


def test_commands_import_neither_ray_nor_a_web_server(tmp_path: Path) -> None:
    slow = "{'ray', 'uvicorn', 'starlette', 'httpx2', 'matplotlib'}"
    code = f"import sys, raytx.loadgen.cli; print(sorted({slow} & sys.modules.keys()))"
    assert run(code, tmp_path) == "[]"


@pytest.mark.parametrize("module", ["quantities", "stored_state.quantities"])
def test_a_stored_value_finds_a_class_of_raytx_whose_module_has_moved(monkeypatch, module) -> None:
    old = f"raytx.actors.runtime.{module}"
    hold = raytx.Hold
    monkeypatch.delitem(sys.modules, old, raising=False)
    assert class_named(old, "Hold") is hold


def test_a_hold_is_stored_under_a_name_that_the_previous_release_knows() -> None:
    assert raytx.Hold.__module__ == "raytx.actors.runtime.stored_state.quantities"
    assert pickle.loads(pickle.dumps(raytx.Hold)) is raytx.Hold
