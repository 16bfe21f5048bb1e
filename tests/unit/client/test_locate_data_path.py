"""In a Ray task or actor, a path resolves to the driver's data directory or is rejected.

Only the worker is replaced here; tests/integration/starting/test_programs_with_ray.py has real
ones.
"""

from __future__ import annotations

from collections.abc import Callable
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest
import ray
from ray.job_config import JobConfig

from raytx import DefiniteError, connect
from raytx.client.locate import named_directory

URL = "postgresql://shop@127.0.0.1/orders"
UPLOADED = {"working_dir": "gcs://_ray_pkg_0123456789abcdef.zip"}


@pytest.fixture
def in_a_job(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Callable[..., None]:
    """Make this process a worker in `node/worker`, in a job with the given driver folders."""
    for folder in ("node/worker", "driver", "scripts"):
        (tmp_path / folder).mkdir(parents=True)
    monkeypatch.chdir(tmp_path / "node/worker")
    monkeypatch.setenv("HOME", str(tmp_path / "home"))

    def enter(*folders: str, runtime_env: Any = None, mode: int = ray.WORKER_MODE) -> None:
        entries = [str(tmp_path / folder) for folder in folders]
        job = JobConfig(runtime_env=runtime_env, _py_driver_sys_path=entries)
        core = SimpleNamespace(get_job_config=job._get_proto_job_config)
        context = SimpleNamespace(worker=SimpleNamespace(mode=mode, core_worker=core))
        monkeypatch.setattr(ray, "is_initialized", lambda: True)
        monkeypatch.setattr(ray, "get_runtime_context", lambda: context)

    return enter


@pytest.mark.parametrize(
    ("data", "named"),
    [
        ("books", "driver/books"),
        (Path("books"), "driver/books"),
        ("./var/books/", "driver/var/books"),
        ("../books", "books"),
        (".", "driver"),
    ],
)
def test_a_relative_path_is_resolved_against_the_drivers_directory(
    in_a_job, tmp_path: Path, data: Any, named: str
) -> None:
    in_a_job("scripts", "driver", runtime_env={"env_vars": {"REGION": "north"}})
    assert named_directory(data).resolve() == tmp_path / named


@pytest.mark.parametrize(
    ("folders", "runtime_env"),
    [
        ([], UPLOADED),
        # Some versions of Ray report the script's folder even in this case.
        (["scripts"], UPLOADED),
        ([], None),
        (["scripts", "elsewhere"], None),
    ],
    ids=["working_dir", "working_dir and a script", "Ray Client", "driver on another machine"],
)
def test_a_relative_path_is_refused_where_the_drivers_directory_is_unknown(
    in_a_job, tmp_path: Path, folders: list[str], runtime_env: Any
) -> None:
    in_a_job(*folders, runtime_env=runtime_env)
    with pytest.raises(DefiniteError, match=r"E_DATA_DIR: .*absolute path.*Path\('books'\)"):
        connect("books")
    assert not list(tmp_path.rglob("books"))


def test_absolute_paths_need_no_driver(in_a_job, tmp_path: Path) -> None:
    paths = [str(tmp_path / "books"), "~/books", URL]
    outside = [named_directory(data) for data in paths]
    assert outside[:2] == [tmp_path / "books", tmp_path / "home" / "books"]
    in_a_job(runtime_env=UPLOADED)
    assert [named_directory(data) for data in paths] == outside


def test_a_driver_reports_its_current_directory(in_a_job, tmp_path: Path) -> None:
    in_a_job("driver", mode=ray.SCRIPT_MODE)
    assert named_directory("books") == tmp_path / "node/worker/books"
