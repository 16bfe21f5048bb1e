"""A file in which a service notes whose handler is running, for its successor to read.

The file is mapped into memory, so a mark needs no system call, and it survives any end of the
process. It does not survive the machine, whose failure no handler causes.
"""

from __future__ import annotations

import mmap
from enum import IntEnum
from typing import TYPE_CHECKING, Final

import msgspec

if TYPE_CHECKING:
    from pathlib import Path

# A slot has one byte with the length of its content, 0 while it is empty. The first slot has the
# deployment's run.
_SLOT_BYTES: Final = 256


class Lane(IntEnum):
    """A thread that runs the app's code; the value is the offset of its slot."""

    BATCHES = _SLOT_BYTES
    CALLS = 2 * _SLOT_BYTES


class Mark(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """The message that the app's code is handling.

    Attributes:
        transaction: its id; "" for a query.
        step: its name; of a query, the name and a digest of the request.
        kind: a `Kind`; 0 for a query.
        sent: the sender's epoch and the attempt, which order the messages of one step and kind.
    """

    transaction: str
    step: str
    kind: int = 0
    sent: tuple[int, int] = (0, 0)


_encode = msgspec.msgpack.Encoder().encode


class CrashMarks:
    """Reads the marks that the last process on this machine has left, and starts a new file.

    Args:
        path: of the file.
        run: the deployment's. Marks of another run were left by a stop, and are ignored.

    Attributes:
        found: the marks that were left.

    Raises:
        OSError: the file cannot be created.
    """

    def __init__(self, path: Path, run: str) -> None:
        header = run.encode()[:_SLOT_BYTES].ljust(_SLOT_BYTES, b"\0")
        self.found = _read(path, header)
        # A predecessor that is only frozen keeps writing to the old file
        path.unlink(missing_ok=True)
        path.parent.mkdir(mode=0o700, parents=True, exist_ok=True)
        path.touch(0o600)
        with path.open("r+b", buffering=0) as file:
            # Written out: on a full disk, a store into a hole would end the process with SIGBUS
            file.write(header + bytes(len(Lane) * _SLOT_BYTES))
            self._memory = mmap.mmap(file.fileno(), 0)

    def set(self, lane: Lane, mark: Mark) -> None:
        """Note that the app's code starts to handle a message in this lane."""
        content = _encode(mark)
        # Names are limited, so that only a message from another program can be too long
        if len(content) < _SLOT_BYTES:
            self._memory[lane + 1 : lane + 1 + len(content)] = content
            self._memory[lane] = len(content)

    def clear(self, lane: Lane) -> None:
        """Note that the app's code has returned."""
        self._memory[lane] = 0


def _read(path: Path, header: bytes) -> list[Mark]:
    try:
        content = path.read_bytes()
        if not content.startswith(header):
            return []
        slots = [content[lane + 1 : lane + 1 + content[lane]] for lane in Lane]
        return [msgspec.msgpack.decode(slot, type=Mark) for slot in slots if slot]
    except (FileNotFoundError, IndexError, msgspec.DecodeError):
        # A power cut may leave anything
        return []
