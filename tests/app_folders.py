"""Deploys an app of the tests from a folder of its own.

A supervisor copies the whole folder of each of an app's modules, and every folder that those files
mention. From within `tests`, that would be over a thousand files.
"""

import os
import shutil
import sys
from importlib import import_module
from pathlib import Path

from raytx.deploy.in_process.loaded_code import imported_files

TESTS = Path(__file__).resolve().parent


def in_own_folder(app, tmp_path, monkeypatch):
    """Let new processes import `app` from a copy of just its modules. Return `app`."""
    import_module(app.partition(":")[0])
    files = {str(file) for file in imported_files(app) if file.is_relative_to(TESTS)}
    folder = tmp_path / "app"
    for name, module in list(sys.modules.items()):
        file = getattr(module, "__dict__", {}).get("__file__")
        if file in files and not hasattr(module, "__path__"):
            _add_module(folder, name, file)
    monkeypatch.syspath_prepend(folder)
    monkeypatch.setenv("PYTHONPATH", str(folder), prepend=os.pathsep)
    return app


def _add_module(folder, name, file):
    place = Path(*name.split(".")).with_suffix(".py")
    (folder / place).parent.mkdir(parents=True, exist_ok=True)
    shutil.copy(file, folder / place)
    # Without these files, Python would merge each package with its original folder.
    for package in place.parents[:-1]:
        (folder / package / "__init__.py").touch()
