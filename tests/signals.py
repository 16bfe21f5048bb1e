"""Sends signals, and refuses any process that this test run did not start.

Parentage cannot tell, because supervisors, Ray's actors and PostgreSQL detach themselves. Nor can
the environment, which they overwrite with their titles. Importing this module therefore sets a
resource limit to a random value, which every later descendant inherits and /proc shows. The limit
is that of real-time scheduling, and its value is thousands of years, so it never takes effect.
"""

from __future__ import annotations

import os
import re
import resource
import secrets
import subprocess
import sys
from pathlib import Path
from typing import TYPE_CHECKING, Any

import psutil

if TYPE_CHECKING:
    from raytx.storage.processes import ProcessId

_MARKS = range(2**61, 2**62)
_LIMIT = re.compile(r"^Max realtime timeout +(\w+)", re.MULTILINE)


class StrangerError(AssertionError):
    """A test tried to signal a process that it did not start."""


def send_signal(
    target: int | psutil.Process | ProcessId | subprocess.Popen[Any],
    number: int,
    *,
    to_group: bool = False,
) -> None:
    """Signal a process, or with `to_group` the process group that it leads.

    Prefer a `psutil.Process` or a `ProcessId` to a bare pid. Only they can show that the pid now
    belongs to another of the test's own processes.

    Raises:
        ProcessLookupError: the process has ended. A `Popen` ignores that, as its own methods do.
        StrangerError: the test did not start the process, or the pid is from another namespace.
    """
    if isinstance(target, subprocess.Popen) and not to_group:
        target.send_signal(number)
        return
    try:
        process = _find(target)
        _require_own(process)
        if to_group:
            os.killpg(process.pid, number)
        else:
            # psutil checks that the pid has not been reused in the meantime.
            process.send_signal(number)
    except (psutil.NoSuchProcess, FileNotFoundError) as error:
        raise ProcessLookupError(target) from error


def innermost_pid(pid: int) -> int:
    """Return the pid that a process reports for itself, which differs inside a container."""
    status = Path(f"/proc/{pid}/status").read_text()
    return int(re.findall(r"^NSpid:.*\s(\d+)$", status, re.MULTILINE)[0])


def _find(target: int | psutil.Process | ProcessId | subprocess.Popen[Any]) -> psutil.Process:
    if isinstance(target, int):
        if target <= 0:
            raise StrangerError(f"{target} is not a pid, and would signal many processes")
        return psutil.Process(target)
    if isinstance(target, subprocess.Popen):
        return psutil.Process(target.pid)
    if isinstance(target, psutil.Process):
        if not target.is_running():
            raise ProcessLookupError(target.pid)
        return target
    return _find_recorded(target)


def _find_recorded(recorded: ProcessId) -> psutil.Process:
    from raytx.storage.processes import is_alive, is_local  # noqa: PLC0415 - early releases, which make test data, lack it

    if not is_local(recorded):
        raise StrangerError(f"pid {recorded.pid} is from another pid namespace or another boot")
    process = psutil.Process(recorded.pid)
    if not is_alive(recorded):
        raise ProcessLookupError(recorded.pid)
    return process


def _require_own(process: psutil.Process) -> None:
    caller = psutil.Process()
    # The caller, and any test that has started it, have the mark too.
    if process in (caller, *caller.parents()) or not _is_descendant(process):
        raise StrangerError(
            f"refusing to signal {process.name()} (pid {process.pid}), which this test did not "
            "start: was the pid reported from another pid namespace, or has it been reused?"
        )


def _is_descendant(process: psutil.Process) -> bool:
    if sys.platform != "linux":
        return psutil.Process() in process.parents()
    limit = _LIMIT.search(Path(f"/proc/{process.pid}/limits").read_text())
    if limit is None:
        raise ProcessLookupError(process.pid)
    return limit[1] == str(resource.getrlimit(resource.RLIMIT_RTTIME)[0])


def _mark_descendants() -> None:
    """Keep an inherited mark, so that a test can signal what its own programs have started."""
    soft, hard = resource.getrlimit(resource.RLIMIT_RTTIME)
    if soft not in _MARKS:
        resource.setrlimit(resource.RLIMIT_RTTIME, (secrets.choice(_MARKS), hard))


if sys.platform == "linux":
    _mark_descendants()
