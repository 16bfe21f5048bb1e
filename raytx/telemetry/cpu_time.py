"""The CPU time that a process and its machine have used, as every actor's status reports it."""

import os
import time
from typing import NamedTuple

import psutil

from raytx.wire.statuses import ActorStatus, CpuReading


class CpuUse(NamedTuple):
    """The cores that a process kept busy, and the busy fraction of its whole machine."""

    cores: float
    machine: float


def cpu_reading() -> CpuReading:
    machine = psutil.cpu_times()
    idle_s = (machine.idle + getattr(machine, "iowait", 0)) / (os.cpu_count() or 1)
    return CpuReading(time.monotonic(), time.process_time(), idle_s)


def cpu_between(before: ActorStatus, after: ActorStatus) -> CpuUse | None:
    """Compare two statuses. Return None unless the same process has answered both times."""
    then = before.cpu
    now = after.cpu
    is_same = (before.node, before.pid) == (after.node, after.pid)
    if not (then and now and is_same):
        return None
    seconds = now.at_s - then.at_s
    if seconds <= 0:
        return None
    return CpuUse((now.used_s - then.used_s) / seconds, 1 - (now.idle_s - then.idle_s) / seconds)
