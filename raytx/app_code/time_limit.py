"""The limits on how long an app's code may compute, for callers that have no clock of their own.

`cpu_limit` enforces these limits in a real process, and the simulator also interrupts at random.
"""

from collections.abc import Callable
from typing import Any, Final

# The CPU time for a request builder, or for a flow's function between two awaits.
CALL_S_MAX: Final = 1.0
# The stricter limit for code that may have seen only a part of another transaction.
SPECULATION_S_MAX: Final = 0.2


class TookTooLongError(BaseException):
    """Raised in code that takes too long; `except Exception` does not catch it.

    Attributes:
        where: the app's line that was running, in parentheses; "" if it is unknown.
    """

    def __init__(self, where: str = "") -> None:
        self.where = where


class TimeLimit:
    """Runs an app's code, one call at a time. This base class lets every call finish."""

    def call[T](self, seconds: float, work: Callable[..., T], *arguments: Any) -> T:  # noqa: ARG002 - for subclasses
        """Call a function; raise `TookTooLongError` after an interruption, even a caught one."""
        return work(*arguments)

    def renew(self) -> None:
        """Give the current call its whole time again, because it turns to other code."""

    def interrupt(self) -> None:
        """Irrevocably interrupt the current call, if any, from the call's own thread."""
        raise TookTooLongError


NO_LIMIT: Final = TimeLimit()
