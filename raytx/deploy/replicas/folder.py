"""A replica's own folder in the deployment's directory, which replicas on one machine share."""

import os
from contextlib import suppress
from itertools import count
from pathlib import Path

import psutil

from raytx.deploy.processes.leftovers import remove_head
from raytx.deploy.processes.ray_logs import keep_logs
from raytx.errors import DefiniteError, ErrorCode
from raytx.storage.place import DirectoryLock, directory_errors

# A link to the temporary directory of the replica's Ray head.
_HEAD = "head"
# A file with the digest of the code that the replica runs.
_CODE = "code"


class ReplicaFolder:
    """Locks the first free folder, and removes what killed replicas have left on this machine.

    `token_path` is the file for the token of this replica's Ray head.
    """

    def __init__(self, directory: Path) -> None:
        self._directory = directory
        parent = directory / "replicas"
        with directory_errors(directory):
            parent.mkdir(mode=0o700, exist_ok=True)
            for number in count():
                self._path = parent / str(number)
                if lock := self._take(self._path):
                    self.lock = lock
                    break
        self.token_path = self._path / "ray.token"

    def code_of_others(self) -> set[str] | None:
        """Clean up the unused folders, and return the digests of the other replicas' code.

        Returns None if a replica is still starting, and so has named no code.
        """
        digests = set()
        with directory_errors(self._directory):
            for path in set(self._path.parent.iterdir()) - {self._path}:
                if lock := self._take(path):
                    lock.release()
                else:
                    digests.add(_code_in(path))
        return None if "" in digests else digests

    def note_code(self, digest: str) -> None:
        with directory_errors(self._directory):
            (self._path / _CODE).write_text(f"{os.getpid()} {digest}")

    def note_head(self, temp_dir: Path) -> None:
        with directory_errors(self._directory):
            (self._path / _HEAD).symlink_to(temp_dir)

    def _take(self, path: Path) -> DirectoryLock | None:
        path.mkdir(mode=0o700, exist_ok=True)
        try:
            lock = DirectoryLock(path / "lock")
        except DefiniteError as error:
            if error.code != ErrorCode.DATA_DIR_IN_USE:
                raise
            return None
        (path / _CODE).unlink(missing_ok=True)
        with suppress(FileNotFoundError):
            temp_dir = (path / _HEAD).readlink()
            keep_logs(temp_dir, self._directory)
            remove_head(temp_dir)
            (path / _HEAD).unlink()
        return lock


def _code_in(folder: Path) -> str:
    """Return "" if the note is missing, or was left by a replica that has exited."""
    with suppress(FileNotFoundError, ValueError):
        pid, digest = (folder / _CODE).read_text().split()
        if psutil.pid_exists(int(pid)):
            return digest
    return ""
