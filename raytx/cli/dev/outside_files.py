"""The source files that a watch of the project's folder misses: editable packages, and links."""

import os
import sys
import traceback
from collections.abc import Iterable, Iterator
from pathlib import Path

from raytx.app_code.import_path import is_installed
from raytx.app_code.user_code import is_app_file

# A file's modification time and size, or None if it is missing.
_Stamp = tuple[int, int] | None


class OutsideFiles:
    """Polls files for changes. A file counts from the first poll that names it."""

    def __init__(self) -> None:
        self._stamps: dict[str, _Stamp] = {}

    def changed(self, named: Iterable[str]) -> list[Path]:
        stamps = {file: _stamp_of(file) for file in {*self._stamps, *named}}
        changed = [Path(file) for file, stamp in self._stamps.items() if stamps[file] != stamp]
        self._stamps = stamps
        return changed


def imported_from_outside(root: Path, error: BaseException | None) -> list[str]:
    """Name the app's files outside its folder, and those in which an import has failed."""
    found = set[Path]()
    for file in map(Path, {*_files_of_modules(), *_files_in(error)}):
        if _is_outside(file, root):
            found.add(file)
            if file.name == "__init__.py":
                # A handler may import the package's other modules later.
                found.update(file.parent.glob("*.py"))
    return sorted(map(str, found))


def _is_outside(file: Path, root: Path) -> bool:
    if file.suffix != ".py" or "site-packages" in file.parts or not is_app_file(str(file)):
        return False
    return not (file.resolve().is_relative_to(root) or is_installed(file))


def _files_of_modules() -> Iterator[str]:
    for name, module in list(sys.modules.items()):
        file = getattr(module, "__dict__", {}).get("__file__")
        if isinstance(file, str) and name.partition(".")[0] not in ("raytx", "__main__"):
            yield file


def _files_in(error: BaseException | None) -> Iterator[str]:
    if not error:
        return
    cause = error.__cause__ or error
    if isinstance(cause, SyntaxError) and cause.filename:
        yield cause.filename
    for frame, _ in traceback.walk_tb(cause.__traceback__):
        yield frame.f_code.co_filename


def _stamp_of(file: str) -> _Stamp:
    try:
        found = os.stat(file)  # noqa: PTH116 - this runs several times a second
    except OSError:
        return None
    return found.st_mtime_ns, found.st_size
