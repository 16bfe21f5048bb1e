"""Resolves the arguments of `connect`: the app's import path and the data directory."""

import os
import sys
from pathlib import Path

from raytx.application.app import App, app_of_script
from raytx.application.app_names import has_main_guard, importable, path_of
from raytx.errors import DefiniteError, ErrorCode, config_error
from raytx.storage.engines import place_at
from raytx.storage.postgres.url import is_url
from raytx.values.class_names import MAIN, name_of_script

IN_PROCESS = "RAYTX_IN_PROCESS"


def named_app(app: str | App | None) -> tuple[str | None, App | None]:
    """Return an app's import path, and the app itself if this program has imported the app.

    Raises E_CONFIG if other processes would be unable to import the app.
    """
    if app is None:
        return None, None
    if isinstance(app, App):
        path = path_of(app)
        app_of_script(path)
        return path, app
    if not isinstance(app, str):
        raise config_error(
            "app: must be an App or a string such as 'package.module:attribute', not "
            f"{type(app).__name__}"
        )
    module, _, attribute = app.partition(":")
    path = f"{importable(sys.modules[MAIN])}:{attribute}" if module == MAIN else app
    if path.partition(":")[0] != name_of_script():
        return path, None
    # The script may not have defined the app yet. If the app is really missing, a later import
    # reports the error.
    return path, app_of_script(path) or _defined_in_script(attribute)


def app_in_process(app: str | App | None) -> tuple[str | None, App | None]:
    """Like `named_app`, but the path is "" for an app that other processes cannot import."""
    main = sys.modules[MAIN]
    if isinstance(app, str) and app.partition(":")[0] == MAIN:
        app = _defined_in_script(app.partition(":")[2]) or app
    try:
        path, found = named_app(app)
    except DefiniteError:
        if not isinstance(app, App):
            raise
        return "", app
    is_script = found is not None and (path or "").partition(":")[0] == name_of_script()
    return "" if is_script and not has_main_guard(main) else path, found


def in_process_by_default() -> bool:
    """Return whether the environment selects the in-process mode, or raise E_CONFIG."""
    value = os.environ.get(IN_PROCESS, "")
    if value.lower() not in ("", "0", "1", "false", "true"):
        raise config_error(f"{IN_PROCESS}: must be 1 or 0, got {value!r}")
    return value.lower() in ("1", "true")


def _defined_in_script(attribute: str) -> App | None:
    found = getattr(sys.modules[MAIN], attribute, None)
    return found if isinstance(found, App) else None


def named_directory(data: str | Path) -> Path:
    """Return the absolute path of a data directory.

    For a database URL, return the directory that the deployment uses on this machine.

    In a Ray worker, a relative path is resolved against the driver's directory, because the
    worker's own directory is wherever the cluster was started. Raises E_DATA_DIR if the driver's
    directory is unknown.
    """
    if is_url(data):
        return place_at(data).path
    path = Path(data).expanduser()
    if path.is_absolute() or not is_ray_worker():
        return path.absolute()
    directory = _drivers_directory()
    if directory is None or not directory.is_dir():
        raise DefiniteError(
            ErrorCode.DATA_DIR,
            f"data directory {path}: a Ray task or actor does not run in its driver's directory, "
            "so a relative path does not work: pass an absolute path, computed in the driver with "
            f"str(Path({str(path)!r}).absolute())",
        )
    return directory / path


def is_ray_worker() -> bool:
    # In a Ray worker, Ray is always imported already, so there is no need to import Ray here.
    ray = sys.modules.get("ray")
    if ray is None or not getattr(ray, "is_initialized", lambda: False)():
        return False
    return bool(ray.get_runtime_context().worker.mode == ray.WORKER_MODE)


def _drivers_directory() -> Path | None:
    """Return the directory from which the driver connected to Ray.

    This directory is the last entry that Ray adds to the workers' import path, unless the driver
    runs in a package.
    """
    worker = sys.modules["ray"].get_runtime_context().worker
    config = worker.core_worker.get_job_config()
    if (
        config.runtime_env_info.serialized_runtime_env.find("working_dir") >= 0
        or not config.py_driver_sys_path
    ):
        return None
    return Path(config.py_driver_sys_path[-1])
