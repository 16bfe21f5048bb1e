"""Suspends its parent process until a time, or until a file appears.

A suspended actor cannot wake itself, so it runs this script for the fault `freeze`.
"""

import os
import signal
import sys
import time

_POLL_S = 0.02


def freeze_parent(until_s: float, ended_mark: str) -> None:
    """`until_s` is a time of the monotonic clock, which all processes of a machine share."""
    parent = os.getppid()
    # A signal for the whole process group must not leave the parent suspended.
    for number in (signal.SIGINT, signal.SIGTERM, signal.SIGHUP):
        signal.signal(number, signal.default_int_handler)
    try:
        os.kill(parent, signal.SIGSTOP)
        while time.monotonic() < until_s and os.getppid() == parent:
            if os.access(ended_mark, os.F_OK):
                break
            time.sleep(_POLL_S)
    finally:
        if os.getppid() == parent:
            os.kill(parent, signal.SIGCONT)


if __name__ == "__main__":
    freeze_parent(float(sys.argv[1]), sys.argv[2])
