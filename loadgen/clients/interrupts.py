"""Lets a load test end in good order after Ctrl-C, so that its measurements are kept."""

import signal
import threading
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from typing import Final

STOP_SIGNALS: Final = (signal.SIGINT, signal.SIGTERM, signal.SIGHUP)


class Interrupts:
    """Notes the first signal that asks the process to stop. A second one interrupts it."""

    def __init__(self) -> None:
        self._has_come = False

    def has_come(self) -> bool:
        return self._has_come

    @contextmanager
    def deferred(self) -> Iterator[None]:
        """Handle the signals during a block, except those that are ignored, as under `nohup`."""
        with ExitStack() as stack:
            if threading.current_thread() is threading.main_thread():
                for number in STOP_SIGNALS:
                    # None stands for a handler from C code, which could not be put back.
                    if signal.getsignal(number) not in (signal.SIG_IGN, None):
                        stack.callback(signal.signal, number, signal.signal(number, self._note))
            yield

    def _note(self, *_: object) -> None:
        if self._has_come:
            raise KeyboardInterrupt
        self._has_come = True
