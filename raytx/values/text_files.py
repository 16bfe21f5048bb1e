"""Reads the files that users name, in whichever Unicode encoding their editor has chosen."""

import bz2
import gzip
import io
import json
import lzma
from collections.abc import Callable
from pathlib import Path
from typing import Any, Final

BYTE_ORDER_MARK: Final = "\ufeff"
# The limit for files that people write by hand, such as a file of tokens.
SMALL_FILE_BYTES_MAX: Final = 1024 * 1024
_COMPRESSIONS: Final = {
    b"\x1f\x8b": "gzip",
    b"BZh": "bzip2",
    b"\xfd7zXZ": "xz",
    b"PK\x03\x04": "zip",
    b"\x28\xb5\x2f\xfd": "zstd",
}
_DECOMPRESSORS: Final[dict[str, Callable[[Any], Any]]] = {
    "gzip": gzip.open,
    "bzip2": bz2.open,
    "xz": lzma.open,
}


class UnreadableFileError(Exception):
    """A file is not usable text. The message continues a sentence that begins with its name."""


def read_text(path: Path, bytes_max: int = SMALL_FILE_BYTES_MAX) -> str:
    """Read a file or a pipe in UTF-8, -16 or -32, without byte order marks and carriage returns.

    Raises:
        UnreadableFileError: the file is missing, too large, compressed or not Unicode.
    """
    try:
        with path.open("rb") as file:
            data = file.read(bytes_max + 1)
    except OSError as error:
        raise UnreadableFileError(f"cannot be read: {error.strerror}") from None
    if len(data) > bytes_max:
        raise UnreadableFileError(f"is larger than {bytes_max >> 20} MiB: check the file's name")
    try:
        text = data.decode(encoding_of(data))
    except UnicodeDecodeError:
        # Check this only now, because a random secret may begin like a compressed file.
        if compression := compression_of(data):
            raise UnreadableFileError(f"is compressed with {compression}: unpack it") from None
        raise UnreadableFileError("is neither UTF-8 nor UTF-16: save it as UTF-8") from None
    # Concatenated files have a byte order mark at the start of each part.
    lines = text.replace("\r\n", "\n").replace("\r", "\n").split("\n")
    return "\n".join(line.lstrip(BYTE_ORDER_MARK) for line in lines)


def encoding_of(head: bytes) -> str:
    """Return the encoding of a text that begins with a byte order mark or an ASCII character."""
    return json.detect_encoding(head)


def compression_of(head: bytes) -> str:
    """Return the compression format that a file's first bytes indicate, or "" if none."""
    return next((name for mark, name in _COMPRESSIONS.items() if head.startswith(mark)), "")


def decompressed(file: Any) -> io.BufferedReader:
    """Return the content of a buffered file, which may be compressed with gzip, bzip2 or xz."""
    unpack = _DECOMPRESSORS.get(compression_of(file.peek(8)))
    content: io.BufferedReader = file if unpack is None else io.BufferedReader(unpack(file))
    return content
