"""Locates an app's code, and explains errors in import paths (`package.module:attribute`)."""

import json
import os
import sys
import sysconfig
from contextlib import suppress
from pathlib import Path

# The subfolder of the data directory that holds the copies of the code.
CODE_FOLDER = "code"
# The manifest that lists the files of a deployment's code copy, stored at its top level.
CODE_MANIFEST = "code.json"
_INSTALLED = frozenset({"site-packages", "dist-packages"})
# The environment variable that gives a deployment's processes the path of the code copy.
CODE_PATH = "RAYTX_CODE_PATH"


def code_path() -> list[str]:
    """Return the folders of the deployed code copy; empty outside a deployment."""
    return [entry for entry in os.environ.get(CODE_PATH, "").split(os.pathsep) if entry]


def import_deployed_first() -> None:
    """Put the deployed code copy first on the import path, ahead of Ray's driver folder.

    After a reload, the path that a worker inherits has an earlier copy, which is removed.
    """
    entries = code_path()
    if sys.path[: len(entries)] != entries:
        others = (entry for entry in sys.path if entry not in entries and not _is_copy(entry))
        sys.path[:] = [*entries, *others]


def _is_copy(entry: str) -> bool:
    return any(
        folder.parent.name == CODE_FOLDER and (folder / CODE_MANIFEST).is_file()
        for folder in Path(entry).parents
    )


def import_path() -> list[str]:
    """Return this program's import path for actors, omitting installed packages and code copies."""
    deployed = code_path()
    entries = dict.fromkeys(
        Path(entry or ".").resolve() for entry in sys.path if entry not in deployed
    )
    return [str(entry) for entry in entries if entry.is_dir() and not is_installed(entry)]


def source_file_of(file: str) -> str:
    """Return the original of a file in the deployed copy; other files are returned unchanged."""
    if not any(file.startswith(f"{entry}/") for entry in code_path()):
        return file
    for folder in Path(file).parents:
        with suppress(OSError):
            files = json.loads((folder / CODE_MANIFEST).read_bytes())["files"]
            return str(files.get(str(Path(file).relative_to(folder)), {}).get("source", file))
    return file


def is_installed(path: Path) -> bool:
    installed = {Path(found).resolve() for found in sysconfig.get_paths().values()}
    path = path.resolve()
    return bool(installed.intersection([path, *path.parents])) or not _INSTALLED.isdisjoint(
        path.parts
    )


def import_error_message(path: str, error: Exception, form: str) -> str:
    """Explain why an import path cannot be loaded; `form` is the default valid example."""
    module, _, attribute = path.partition(":")
    if module.endswith(".py") or "/" in module:
        attribute = attribute or form.rpartition(":")[2]
        return f"{path!r} names a file, not a module: write {_module_of(module)}:{attribute}"
    if not attribute and isinstance(error, AttributeError):
        example = f"{module}:{form.rpartition(':')[2]}"
        return f"{path!r} names only a module: write {form}, such as {example}"
    if not attribute and "." in module:
        module, _, attribute = module.rpartition(".")
        form = f"{module}:{attribute}"
    return f"cannot load {path!r} ({error}); write {form}"


def _module_of(file: str) -> str:
    """Return a file's module name, relative to the working directory or else to its own folder."""
    found = Path(file).expanduser().absolute()
    here = Path.cwd()
    inside = found.relative_to(here) if found.is_relative_to(here) else Path(found.name)
    return ".".join(part for part in inside.with_suffix("").parts if part != "..")
