"""Apps that this process can import, and that fail in an actor."""

from __future__ import annotations

import os
import signal
import sys

import ray

from integration.versions_app import Press, first
from raytx import App


class Impatient(Press):
    def __init__(self) -> None:
        super().__init__()
        # Python allows this call only in the main thread.
        signal.signal(signal.SIGUSR2, signal.getsignal(signal.SIGUSR2))


def __getattr__(name: str) -> App:
    in_actor = ray.get_runtime_context().worker.mode == ray.WORKER_MODE
    if name == "raises":
        return App([Impatient()], [first])
    if name == "exits" and in_actor:
        sys.exit("no licence")
    if name == "dies" and in_actor:
        os._exit(1)
    if name in ("exits", "dies"):
        return App([Press()], [first])
    raise AttributeError(name)
