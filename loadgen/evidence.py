"""The temporary files of a run, which are kept if the run fails."""

import shutil
import sys
import tempfile
from contextlib import suppress
from pathlib import Path
from typing import Self

from rich.console import Console

from raytx.errors import DefiniteError


class Evidence:
    """A temporary directory that outlives its `with` block if the run fails.

    A run fails by setting `is_failure`, or by raising an unexpected error. A refusal to start or
    an interrupt leaves nothing to investigate.
    """

    def __init__(self, kind: str, console: Console) -> None:
        self.path = Path(tempfile.mkdtemp(prefix=f"raytx-{kind}-"))
        self.is_failure = False
        self._console = console

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        if self._is_kept() and any(self.path.iterdir()):
            self._console.out(f"the run failed; its files are kept in {self.path}", highlight=False)
        else:
            shutil.rmtree(self.path, ignore_errors=True)

    def folder(self, name: str) -> Path:
        (self.path / name).mkdir()
        return self.path / name

    def rescue(self, folder: Path, name: str) -> None:
        """Copy a folder that is about to be removed, if the run has failed."""
        if self._is_kept():
            # Sockets cannot be copied. `copytree` reports them after it has copied the rest.
            with suppress(OSError):
                shutil.copytree(folder, self.path / name, symlinks=True)

    def _is_kept(self) -> bool:
        error = sys.exception()
        if error is None or isinstance(error, DefiniteError):
            return self.is_failure
        return isinstance(error, Exception)
