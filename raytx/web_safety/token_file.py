"""The token that a server generates for itself, in a file that only its owner can read."""

import hmac
import os
import secrets
import tempfile
from contextlib import suppress
from pathlib import Path
from typing import Final

from raytx.errors import DefiniteError, ErrorCode
from raytx.values.text_files import UnreadableFileError, read_text

CONSOLE_TOKEN_FILE: Final = "console.token"  # noqa: S105 - a name
API_TOKEN_FILE: Final = "api.token"  # noqa: S105 - a name
_TOKEN_BYTES: Final = 32
_RENEW: Final = "delete the file, and start the server again to get a new token"


class AccessToken:
    """Reads the token, after writing a new one if the file is missing or `renew` is true.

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
            if path.stat().st_mode & 0o077:
                raise self._unusable(
                    f"other users can read this token: {_RENEW}. If this file system cannot keep "
                    "a file private, move the data to another one"
                )
            self.text = read_text(path).strip()
        except (OSError, UnreadableFileError) as error:
            raise self._unusable(f"the token cannot be read or written: {error}") from None
        if len(self.text) < _TOKEN_BYTES:
            raise self._unusable(f"the file has no token: {_RENEW}")

    def matches(self, text: str) -> bool:
        return hmac.compare_digest(text.strip().encode(), self.text.encode())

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
