"""The CPU time that a process and its machine have used, as every actor's status reports it."""

import os
import time
from collections.abc import Mapping
from typing import Any, NamedTuple

import psutil


class CpuUse(NamedTuple):
    """The cores that a process kept busy, and the busy fraction of its whole machine."""

    cores: float
    machine: float


def cpu_reading() -> dict[str, float]:
    """`idle_s` is the mean idle time of the machine's cores."""
    machine = psutil.cpu_times()
    idle_s = (machine.idle + getattr(machine, "iowait", 0)) / (os.cpu_count() or 1)
    return {"at_s": time.monotonic(), "used_s": time.process_time(), "idle_s": idle_s}


def cpu_between(before: Mapping[str, Any], after: Mapping[str, Any]) -> CpuUse | None:
    """Compare two statuses. Return None unless the same process has answered both times."""
    then = before.get("cpu")
    now = after.get("cpu")
    is_same = all(before.get(name) == after.get(name) for name in ("node", "pid"))
    if not (then and now and is_same) or (seconds := now["at_s"] - then["at_s"]) <= 0:
        return None
    used, idle = ((now[name] - then[name]) / seconds for name in ("used_s", "idle_s"))
    return CpuUse(used, 1 - idle)
