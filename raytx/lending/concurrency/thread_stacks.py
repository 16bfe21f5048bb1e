"""Reads the stack of a running thread. Calling `sys._current_frames` directly is not safe."""

import gc
import os
import sys
import threading
from collections.abc import Iterator
from contextlib import contextmanager, nullcontext
from types import FrameType


def stack_of(thread: int) -> list[FrameType]:
    """Return the frames of the thread with this ident, innermost first."""
    with _collector_paused():
        return frames_from(sys._current_frames().get(thread))  # noqa: SLF001 - the only way to its stack


def frames_from(frame: FrameType | None) -> list[FrameType]:
    found = []
    while frame is not None:
        found.append(frame)
        frame = frame.f_back
    return found


if sys.version_info >= (3, 12):
    _collector_paused = nullcontext
else:
    # This lock keeps another thread from ending a pause, and a fork from inheriting one.
    _PAUSE = threading.RLock()
    if sys.platform != "win32":
        os.register_at_fork(
            before=_PAUSE.acquire, after_in_parent=_PAUSE.release, after_in_child=_PAUSE.release
        )

    @contextmanager
    def _collector_paused() -> Iterator[None]:
        """Keep the garbage collector from running whenever Python 3.11 creates a frame object.

        A finalizer could deadlock the interpreter there (CPython's gh-106883), or let the other
        thread leave the frame that is being read.
        """
        with _PAUSE:
            was_enabled = gc.isenabled()
            gc.disable()
            try:
                yield
            finally:
                if was_enabled:
                    gc.enable()
