"""The token that a server generates for itself, in a file that only its owner can read."""

import hmac
import os
import secrets
import tempfile
from contextlib import suppress
from pathlib import Path
from typing import Final, NamedTuple

from raytx.errors import DefiniteError, ErrorCode, RefusedForNowError
from raytx.values.text_files import UnreadableFileError, read_text

CONSOLE_TOKEN_FILE: Final = "console.token"  # noqa: S105 - a name
API_TOKEN_FILE: Final = "api.token"  # noqa: S105 - a name
_TOKEN_BYTES: Final = 32
_RETRY_AFTER_MS: Final = 1_000
_RENEW: Final = "delete the file, and start the server again to get a new token"


class _Content(NamedTuple):
    version: tuple[int, ...]
    text: str


class AccessToken:
    """The token in a file, which is written first if it is missing or `renew` is true.

    Several servers may share the file, so each follows its changes. While the file is missing or
    unusable, no token is valid.

    Raises:
        DefiniteError: E_DATA_DIR if the file is unusable, or readable by other users.
    """

    def __init__(self, path: Path, *, renew: bool = False) -> None:
        self.path = path
        try:
            if renew:
                path.unlink(missing_ok=True)
            if not path.exists():
                create_private_file(path, secrets.token_urlsafe(_TOKEN_BYTES))
            self._known = self._read(path.stat())
        except (OSError, UnreadableFileError) as error:
            raise self._unusable(f"the token cannot be read or written: {error}") from None

    @property
    def text(self) -> str:
        """The token that is valid now, or "" if there is none.

        Raises:
            RefusedForNowError: E_UNAVAILABLE if the file cannot be read, which revokes nothing.
        """
        known = self._known
        try:
            status = self.path.stat()
            if _version_of(status) != known.version:
                known = self._read(status)
                self._known = known
        except FileNotFoundError, DefiniteError:
            return ""
        except OSError, UnreadableFileError:
            # The caller has not been authenticated, so the message names no path.
            problem = "the server cannot read its token's file"
            raise RefusedForNowError(ErrorCode.UNAVAILABLE, problem, _RETRY_AFTER_MS) from None
        return known.text

    def matches(self, text: str) -> bool:
        valid = self.text
        return bool(valid) and hmac.compare_digest(text.strip().encode(), valid.encode())

    def _read(self, status: os.stat_result) -> _Content:
        if status.st_mode & 0o077:
            raise self._unusable(
                f"other users can read this token: {_RENEW}. If this file system cannot keep "
                "a file private, move the data to another one"
            )
        text = read_text(self.path).strip()
        if len(text) < _TOKEN_BYTES:
            raise self._unusable(f"the file has no token: {_RENEW}")
        return _Content(_version_of(status), text)

    def _unusable(self, problem: str) -> DefiniteError:
        return DefiniteError(ErrorCode.DATA_DIR, f"{self.path}: {problem}")


def create_private_file(path: Path, text: str) -> None:
    """Create a whole file with mode 0600, unless another process has just created it."""
    with tempfile.NamedTemporaryFile("w", dir=path.parent, prefix=f".{path.name}.") as draft:
        draft.write(text)
        draft.flush()
        os.fsync(draft.fileno())
        if os.geteuid() == 0:
            # After `sudo raytx console`, the folder's owner must still be able to start a console.
            os.fchown(draft.fileno(), path.parent.stat().st_uid, -1)
        with suppress(FileExistsError):
            path.hardlink_to(draft.name)


def _version_of(status: os.stat_result) -> tuple[int, ...]:
    """A new file may reuse the inode of the one that it replaces, so the times count too."""
    return status.st_ino, status.st_mtime_ns, status.st_ctime_ns, status.st_mode
