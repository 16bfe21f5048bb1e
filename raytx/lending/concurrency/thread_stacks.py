"""Reads the stack of a running thread."""

import sys
from types import FrameType


def stack_of(thread: int) -> list[FrameType]:
    """Return the frames of the thread with this ident, innermost first."""
    return frames_from(sys._current_frames().get(thread))  # noqa: SLF001 - the only way to its stack


def frames_from(frame: FrameType | None) -> list[FrameType]:
    found = []
    while frame is not None:
        found.append(frame)
        frame = frame.f_back
    return found
