"""A replica's own folder in the deployment's directory, which replicas on one machine share."""

from contextlib import suppress
from itertools import count
from pathlib import Path

from raytx.deploy.processes.leftovers import remove_head
from raytx.deploy.processes.ray_logs import keep_logs
from raytx.orchestrator.errors import DefiniteError, ErrorCode
from raytx.orchestrator.storage.place import DirectoryLock, directory_errors

# A link to the temporary directory of the replica's Ray head.
_HEAD = "head"


class ReplicaFolder:
    """Locks the first free folder, and removes what killed replicas have left on this machine.

    `token_path` is the file for the token of this replica's Ray head.
    """

    def __init__(self, directory: Path) -> None:
        self._directory, parent = directory, directory / "replicas"
        with directory_errors(directory):
            parent.mkdir(mode=0o700, exist_ok=True)
            for number in count():
                self._path = parent / str(number)
                if lock := self._take(self._path):
                    self.lock = lock
                    break
        self.token_path = self._path / "ray.token"

    def is_alone(self) -> bool:
        """Clean up the other folders, and return whether no replica is using any of them."""
        with directory_errors(self._directory):
            locks = [self._take(path) for path in self._path.parent.iterdir() if path != self._path]
        for lock in filter(None, locks):
            lock.release()
        return all(locks)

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
        with suppress(FileNotFoundError):
            keep_logs(temp_dir := (path / _HEAD).readlink(), self._directory)
            remove_head(temp_dir)
            (path / _HEAD).unlink()
        return lock
