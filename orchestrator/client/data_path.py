"""Resolves the path of a data directory; in a Ray task or actor it is relative to the driver's."""

from __future__ import annotations

import sys
from pathlib import Path

from raytx.orchestrator.errors import DefiniteError, ErrorCode
from raytx.orchestrator.storage.engines import place_at
from raytx.orchestrator.storage.postgres.url import is_url


def named_directory(data: str | Path) -> Path:
    """Return the absolute path of a data directory, or of a URL's directory on this machine.

    A Ray worker runs where its cluster was started. There a relative path would name another, empty
    directory than the same path in the driver.

    Raises:
        DefiniteError: E_DATA_DIR: the driver's directory is unknown here.
    """
    if is_url(data):
        return place_at(data).path
    path = Path(data).expanduser()
    if path.is_absolute() or not _is_ray_worker():
        return path.absolute()
    directory = _drivers_directory()
    if directory is None or not directory.is_dir():
        raise DefiniteError(
            ErrorCode.DATA_DIR,
            f"data directory {path}: a Ray task or actor does not run in its driver's directory: "
            f"pass the absolute path, in the driver str(Path({str(path)!r}).absolute())",
        )
    return directory / path


def _is_ray_worker() -> bool:
    # A worker has imported Ray
    ray = sys.modules.get("ray")
    if ray is None or not getattr(ray, "is_initialized", lambda: False)():
        return False
    return bool(ray.get_runtime_context().worker.mode == ray.WORKER_MODE)


def _drivers_directory() -> Path | None:
    """Return where the driver connected to Ray.

    It is the last entry that Ray adds to its workers' import path, unless the driver runs in a
    package.
    """
    worker = sys.modules["ray"].get_runtime_context().worker
    config = worker.core_worker.get_job_config()
    if (
        config.runtime_env_info.serialized_runtime_env.find("working_dir") >= 0
        or not config.py_driver_sys_path
    ):
        return None
    return Path(config.py_driver_sys_path[-1])
