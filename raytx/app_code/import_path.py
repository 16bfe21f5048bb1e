"""Locates an app's code, and explains errors in import paths (`package.module:attribute`)."""

import ast
import json
import os
import sys
import sysconfig
import time
from collections.abc import Iterable, Iterator, Sequence
from contextlib import suppress
from functools import cache, lru_cache
from importlib.util import resolve_name
from pathlib import Path
from urllib.parse import quote, unquote_to_bytes

from raytx.app_code.write_guard import guard

# When this process imported raytx. A file that is newer may differ from its code in memory.
IMPORTED_NS = time.time_ns()
# The subfolder of the data directory that holds the copies of the code.
CODE_FOLDER = "code"
# The manifest that lists the files of a deployment's code copy, stored at its top level.
CODE_MANIFEST = "code.json"
_INSTALLED = frozenset({"site-packages", "dist-packages"})
# The environment variable that gives a deployment's processes the path of the code copy, in the
# form of `join_paths`.
CODE_PATH = "RAYTX_CODE_PATH"


def code_path() -> list[str]:
    """Return the folders of the deployed code copy; empty outside a deployment."""
    return split_paths(os.environ.get(CODE_PATH, ""))


def join_paths(entries: Iterable[str]) -> str:
    """Encode paths as one word. A path may contain the separator, or a `$` that Ray expands."""
    return os.pathsep.join(quote(os.fsencode(entry)) for entry in entries)


def split_paths(text: str) -> list[str]:
    return [os.fsdecode(unquote_to_bytes(entry)) for entry in text.split(os.pathsep) if entry]


def import_deployed_first() -> None:
    """Put the deployed code copy first on the import path, ahead of Ray's driver folder.

    After a reload, the path that a worker inherits has an earlier copy, which is removed.
    """
    entries = code_path()
    if sys.path[: len(entries)] != entries:
        others = (entry for entry in sys.path if entry not in entries and not _copy_with(entry))
        sys.path[:] = [*entries, *others]
    guard_copies(entries)


def guard_copies(entries: Iterable[str]) -> None:
    """Refuse writes into the copies that contain these import path entries."""
    for entry in entries:
        # On a cluster, Ray's own copy of the code is the working directory.
        if copy := Path(entry) if entry == os.curdir else _copy_with(entry):
            guard(copy)


def _copy_with(entry: str) -> Path | None:
    for folder in Path(entry).parents:
        if folder.parent.name == CODE_FOLDER and (folder / CODE_MANIFEST).is_file():
            return folder
    return None


def import_path() -> list[str]:
    """Return this program's import path for actors, omitting installed packages and code copies."""
    deployed = code_path()
    entries = dict.fromkeys(
        Path(entry or ".").resolve() for entry in sys.path if entry not in deployed
    )
    return [str(entry) for entry in entries if entry.is_dir() and not is_installed(entry)]


def named_import_path() -> list[str]:
    """Like `import_path`, but keep the links through which the user has named the folders."""
    given = map(named_path, [*sys.path, *os.environ.get("PYTHONPATH", "").split(os.pathsep), ""])
    links = {real: name for name in given if (real := os.path.realpath(name)) != name}
    return [links.get(entry, entry) for entry in import_path()]


def named_path(path: str) -> str:
    """Make a path absolute without resolving links, including those in the shell's folder."""
    real = os.path.realpath(path)
    names = (Path(os.environ.get("PWD", "/"), path), Path(path).absolute())
    return next((n for n in map(os.path.normpath, names) if os.path.realpath(n) == real), real)


def leave_deleted_folder() -> None:
    """Change to the shell's folder, or else the root, if the working directory has been deleted."""
    try:
        Path.cwd()
    except FileNotFoundError:
        named = os.environ.get("PWD", "/")
        os.chdir(named if Path(named).is_dir() else "/")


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
    path = path.resolve()
    is_of_python = not _folders_of_python().isdisjoint([path, *path.parents])
    return is_of_python or not _INSTALLED.isdisjoint(path.parts)


@cache
def _folders_of_python() -> frozenset[Path]:
    return frozenset(Path(found).resolve() for found in sysconfig.get_paths().values())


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


def names_imported_by(
    file: Path, package: str = "", *, with_strings: bool = False
) -> Sequence[str]:
    """List the names in a file that may be modules. Relative imports need the file's `package`."""
    with suppress(OSError):
        return _remembered_names(file.read_bytes(), package, with_strings=with_strings)
    return ()


# A test suite starts the same app many times.
@lru_cache(maxsize=1_024)
def _remembered_names(source: bytes, package: str, *, with_strings: bool) -> tuple[str, ...]:
    return tuple(_names_in(source, package, with_strings=with_strings))


def _names_in(source: bytes, package: str, *, with_strings: bool) -> Iterator[str]:
    with suppress(SyntaxError, ValueError, ImportError):
        for node in ast.walk(ast.parse(source)):
            if isinstance(node, ast.Import):
                yield from (alias.name for alias in node.names)
            elif isinstance(node, ast.ImportFrom) and (package or not node.level):
                module = resolve_name("." * node.level + (node.module or ""), package)
                yield from (f"{module}.{alias.name}" for alias in node.names)
            elif with_strings and isinstance(node, ast.Constant) and isinstance(node.value, str):
                yield node.value
