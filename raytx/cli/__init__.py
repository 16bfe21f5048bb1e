"""The `raytx` command, with one module for each topic. `main` is the entry point."""

import os
import signal
from contextlib import suppress

# The kernel discards a signal for the first process of a container unless it has a handler. This
# one is installed here, because importing the commands takes up to a second.
if os.getpid() == 1 and signal.getsignal(signal.SIGTERM) is signal.SIG_DFL:
    # Only the main thread can install a handler.
    with suppress(ValueError):
        signal.signal(signal.SIGTERM, lambda number, _: os._exit(128 + number))
