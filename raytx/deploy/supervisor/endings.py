"""How every kind of supervisor ends: after a stop signal, or with an error and its exit code."""

import signal
from collections.abc import Callable
from functools import partial
from types import FrameType
from typing import Final

from raytx.deploy.processes.child_process import Reporter
from raytx.errors import DefiniteError, RaytxError
from raytx.telemetry.event_log import log_event

EXIT_REFUSED: Final = 2
EXIT_FAILED: Final = 3


class Stopped(BaseException):
    """Raised when SIGTERM or SIGINT arrives."""

    # The exception is lost if it interrupts a finalizer, or if the app's import catches it.
    was_raised = False


def stop_on_signals(*, hears_more: bool = False) -> None:
    """Have the first stop signal raise `Stopped` in the main thread.

    With `hears_more`, the later ones still reach the descriptor of `signal.set_wakeup_fd`.
    """
    on_stop_signals(partial(_stop, _do_nothing if hears_more else signal.SIG_IGN))


def on_stop_signals(handler: Callable[..., None] | signal.Handlers) -> None:
    for number in (signal.SIGTERM, signal.SIGINT):
        signal.signal(number, handler)


def report_failure(reporter: Reporter, error: RaytxError) -> int:
    """Report a failed start, and return its exit code."""
    on_stop_signals(signal.SIG_IGN)
    log_event("start_failed", level="ERROR", code=error.code, message=error.message)
    reporter.error(error)
    return EXIT_REFUSED if isinstance(error, DefiniteError) else EXIT_FAILED


def _stop(
    afterwards: Callable[..., None] | signal.Handlers, _number: int, _frame: FrameType | None
) -> None:
    on_stop_signals(afterwards)
    Stopped.was_raised = True
    raise Stopped


def _do_nothing(*_: object) -> None:
    pass
