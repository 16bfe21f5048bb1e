"""The processes that the app's code starts under `raytx up --in-process`."""

import os
import signal
import threading
from collections.abc import Callable
from contextlib import suppress
from typing import Final

import psutil

_DEFAULT_HANDLERS: Final[dict[int, Callable[..., object] | signal.Handlers]] = {
    signal.SIGTERM: signal.SIG_DFL,
    signal.SIGINT: signal.default_int_handler,
}


class AppChildren:
    """From its creation on, a forked child gets Python's default handlers of the stop signals.

    With those of the supervisor, the child would ignore `terminate`, and `multiprocessing.Pool`
    would wait for it forever.
    """

    def __init__(self) -> None:
        self._process = psutil.Process()
        # A shell may have left children to this process, such as the reader of its output.
        self._inherited = set(self._process.children())
        self._forking = threading.local()
        os.register_at_fork(
            before=self._hold_signals,
            after_in_parent=self._release_signals,
            after_in_child=self._reset_signals,
        )

    def kill(self) -> None:
        """Kill the children, since the workers of a pool would wait for tasks forever."""
        for child in set(self._process.children()) - self._inherited:
            with suppress(psutil.Error):
                child.kill()

    def _hold_signals(self) -> None:
        # Python discards a signal that reaches the child before its handlers are reset.
        self._forking.mask = signal.pthread_sigmask(signal.SIG_BLOCK, _DEFAULT_HANDLERS)

    def _release_signals(self) -> None:
        signal.pthread_sigmask(signal.SIG_SETMASK, self._forking.mask)

    def _reset_signals(self) -> None:
        # A grandchild keeps the handlers that its parent has chosen.
        if os.getppid() == self._process.pid:
            for number, handler in _DEFAULT_HANDLERS.items():
                signal.signal(number, handler)
        self._release_signals()
