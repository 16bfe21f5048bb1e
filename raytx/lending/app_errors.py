"""The error for app code that would leave other rows in a step than on its own connections."""

import sys
import traceback

from .app_tasks import lineage, stack_of
from .psycopg_names import ProgrammingError


class UnsupportedCodeError(ProgrammingError):
    """A retry cannot help. The text says what to change, and `stack` shows where."""

    def __init__(self, message: str, stack: traceback.StackSummary | None = None) -> None:
        super().__init__(message)
        self.stack = stack or whole_stack()


def whole_stack() -> traceback.StackSummary:
    """Return the stack, including the coroutines that wait for SQLAlchemy's greenlet or task."""
    frames = traceback.extract_stack()
    if (greenlet := sys.modules.get("greenlet")) and (parent := greenlet.getcurrent().parent):
        frames[:0] = traceback.extract_stack(parent.gr_frame)
    for ancestor in lineage()[1:]:
        frames[:0] = stack_of(ancestor)
    return frames
