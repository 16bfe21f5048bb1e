"""The error for app code that would leave other rows in a step than on its own connections."""

import sys
import traceback
from types import CodeType

from .concurrency.app_tasks import lineage, stack_of
from .drivers.psycopg_names import ProgrammingError

# The code and the line of each frame, innermost first.
QuickStack = list[tuple[CodeType, int]]


class UnsupportedCodeError(ProgrammingError):
    """A retry cannot help. The text says what to change, and `stack` shows where."""

    def __init__(self, message: str, stack: traceback.StackSummary | None = None) -> None:
        super().__init__(message)
        self.stack = stack or whole_stack()

    def describe(self, place: str) -> str:
        """`place` names the app's line, in parentheses."""
        return f"{self}{place}"


class HazardError(UnsupportedCodeError):
    """The app's code has met a hazard that it does not allow. `ending` says how to allow it."""

    ending = ""

    def describe(self, place: str) -> str:
        return f"{self}{place}{self.ending}"


def whole_stack() -> traceback.StackSummary:
    """Return the stack, including the coroutines that wait for SQLAlchemy's greenlet or task."""
    frames = traceback.extract_stack()
    if (greenlet := sys.modules.get("greenlet")) and (parent := greenlet.getcurrent().parent):
        frames[:0] = traceback.extract_stack(parent.gr_frame)
    for ancestor in lineage()[1:]:
        frames[:0] = stack_of(ancestor)
    return frames


def quick_stack() -> QuickStack:
    """Note the stack in a few microseconds, for a message that is unlikely to be needed."""
    found = QuickStack()
    greenlet = sys.modules.get("greenlet")
    parent = greenlet and greenlet.getcurrent().parent
    for first in (sys._getframe(1), parent.gr_frame if parent else None):  # noqa: SLF001 - it is fast
        if first is not None:
            found += [(frame.f_code, line) for frame, line in traceback.walk_stack(first)]
    return found


def summary_of(stack: QuickStack) -> traceback.StackSummary:
    return traceback.StackSummary.from_list(
        [(code.co_filename, line, code.co_name, None) for code, line in stack[::-1]]
    )
