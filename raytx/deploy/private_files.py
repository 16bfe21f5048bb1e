"""Recognizes the files that may hold passwords, which no copy of the app's code contains."""

import re
from contextlib import suppress
from pathlib import Path
from typing import Final

_SUFFIXES: Final = (".env", ".key", ".p8", ".p12", ".pfx", ".pk8", ".jks", ".keystore", ".ppk")
_CODE_SUFFIXES: Final = (".py", ".so")
# This also finds a key inside another format, such as the JSON file of a service account.
_PRIVATE_KEY: Final = re.compile(rb"-----BEGIN [A-Z0-9 ]{0,30}PRIVATE KEY|PuTTY-User-Key-File-")
_SEARCHED_BYTES: Final = 256 * 1024


def is_private(file: Path) -> bool:
    """Whether a file is hidden, has environment variables, or has a private key."""
    if file.name.startswith(".") or file.suffix.lower() in _SUFFIXES:
        return True
    if file.suffix not in _CODE_SUFFIXES:
        with suppress(OSError), file.open("rb") as opened:
            return _PRIVATE_KEY.search(opened.read(_SEARCHED_BYTES)) is not None
    return False
