"""Runs a check in a forked process, so that it cannot leave the app's objects in another state."""

from __future__ import annotations

import gc
import os
import signal
import sys
import warnings
from collections.abc import Iterable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from io import StringIO
from multiprocessing import Pipe
from multiprocessing.connection import Connection
from typing import NoReturn

from raytx.app_code.user_code import describe_failure
from raytx.lending import patches

# The process ends itself after this long without a result, even if its parent has been killed.
SILENCE_S_MAX = 10


def in_fork[T](results: Iterable[T]) -> Iterator[T]:
    """Iterate in a copy of this process; raise `ChildProcessError` if that fails or hangs."""
    reader, writer = Pipe(duplex=False)
    # Python warns that the copy may wait for another thread's lock. The time limit covers that.
    with writer, warnings.catch_warnings(action="ignore", category=DeprecationWarning):
        if (child := os.fork()) == 0:
            _send_all(results, writer)
    try:
        while isinstance(received := reader.recv(), list):
            yield from received
    except EOFError:
        received = f"the app's code has crashed, or has not returned within {SILENCE_S_MAX} s"
    finally:
        reader.close()
        # An app that ignores SIGCHLD leaves no process to wait for.
        with suppress(ProcessLookupError, ChildProcessError):
            os.kill(child, signal.SIGKILL)
            os.waitpid(child, 0)
    if received:
        raise ChildProcessError(received)


def _send_all(results: Iterable[object], writer: Connection) -> NoReturn:
    """Send each result in a list, and then the text of an error, or ""."""
    try:
        # The parent's garbage may own files and connections, which only the parent may close.
        gc.freeze()
        # The threads of the app's executors do not exist in this process.
        patches.install("concurrent.futures:ThreadPoolExecutor.submit", ThreadPoolExecutor().submit)
        sys.stdout = sys.stderr = StringIO()
        signal.signal(signal.SIGALRM, signal.SIG_DFL)
        signal.alarm(SILENCE_S_MAX)
        for result in results:
            writer.send([result])
            signal.alarm(SILENCE_S_MAX)
        writer.send("")
    except BaseException as error:  # noqa: BLE001 - the app's code may raise anything
        writer.send(describe_failure(error))
    finally:
        os._exit(0)
