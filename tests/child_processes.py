"""Starts a process that cannot keep a failed test waiting."""

import subprocess
from contextlib import suppress
from typing import override

STOP_S_MAX = 30


class ChildProcess(subprocess.Popen):
    """A `Popen` that stops its process if the `with` block raises.

    `Popen` itself waits without limit, so a failed assertion beside a server is never reported.
    """

    @override
    def __exit__(self, kind, *rest):
        if kind is not None:
            self.terminate()
            with suppress(subprocess.TimeoutExpired):
                self.wait(STOP_S_MAX)
            self.kill()
        super().__exit__(kind, *rest)
