"""A process that started before the package was upgraded still finds the files that have moved."""

import subprocess
import sys
from pathlib import Path

import pytest

import raytx
from polling import WAIT_S

OLD_FOLDER = Path(raytx.__file__).parent / "orchestrator" / "deploy" / "supervisor"
# This process has the modules of 0.4.0 in memory, and nothing that translates their names.
RUNNING = f"""
import os, sys, types
import raytx.orchestrator.errors
sys.meta_path[:] = [one for one in sys.meta_path if type(one).__name__ != "_OldNames"]
def loaded(name, **names):
    sys.modules[name] = module = types.ModuleType(name)
    vars(module).update(names)
del sys.modules["raytx.orchestrator.application.app"]
loaded("raytx.orchestrator.runtime.app", load_app=print)
loaded("raytx.orchestrator.deploy.supervisor", __path__=[{str(OLD_FOLDER)!r}])
loaded("raytx.orchestrator.deploy.supervisor.ray_environment", PRELOADED_APP="OLD_APP")
os.environ["OLD_APP"] = "shop:app"
__import__("raytx.orchestrator.deploy.supervisor.preload_app")
"""


def output_of(*arguments: object) -> str:
    command = [sys.executable, *map(str, arguments)]
    return subprocess.run(
        command, check=True, capture_output=True, text=True, timeout=WAIT_S
    ).stdout


def test_a_late_import_uses_the_modules_that_are_already_loaded() -> None:
    assert output_of("-c", RUNNING) == "shop:app\n"


def test_the_old_path_of_the_worker_setup_starts_the_worker() -> None:
    assert output_of(OLD_FOLDER / "worker_setup.py", "-c", "print('worker')") == "worker\n"


def test_the_old_path_of_the_guardian_starts_the_supervisor() -> None:
    supervisor = (sys.executable, "-c", "print('supervisor')")
    found = output_of("-I", "-S", OLD_FOLDER / "guardian.py", "restart", *supervisor, 2)
    assert found == "supervisor\n"


@pytest.mark.parametrize(
    "name", ["guardian", "preload_app", "ray_head", "ray_worker", "worker_setup"]
)
def test_an_old_file_stands_for_a_current_one(name: str) -> None:
    assert name in (OLD_FOLDER / f"{name}.py").read_text().rpartition('"""')[0]
    assert (OLD_FOLDER.parents[2] / "deploy" / "supervisor" / f"{name}.py").is_file()


def test_the_supervisor_starts_under_its_old_name() -> None:
    assert "--guardian" in output_of("-m", "raytx.orchestrator.deploy.supervisor", "--help")
