"""Find the processes of one deployment without a connection to its Ray cluster.

An actor's process opens `logs/ROLE-PID.jsonl` at startup and keeps the file open. The open file
identifies the process long before the actor serves, so an actor can be killed during its recovery.
The open file also proves that the pid has not been reused.

The fault injector must not be connected to Ray, since Ray terminates every connected process when
the head is lost.
"""

import os
import re
import signal
import time
from collections.abc import Iterator, Mapping
from contextlib import suppress
from pathlib import Path

import psutil

from raytx.deploy.processes.leftovers import processes_of_head
from raytx.errors import DefiniteError, ErrorCode, unreachable_error
from raytx.storage.engines import place_at
from raytx.storage.place import DeploymentRecord
from raytx.storage.processes import ProcessId, identify, is_alive
from raytx.wire.runs import of_start

POLL_S = 0.005
_LOG_FILE = re.compile(r"(.+)-(\d+)\.jsonl")


class Targets:
    def __init__(self, data: Path) -> None:
        self.place = place_at(data)

    def actors(self) -> list[str]:
        record = self.record()
        return ["log", *record.services, *(f"shard-{index}" for index in range(record.shards))]

    def record(self) -> DeploymentRecord:
        record = self.place.record()
        if record is None:
            raise unreachable_error(f"no deployment has ever run on {self.place.path}")
        return record

    def actor(self, name: str) -> ProcessId | None:
        """Return the newest process of the named actor, or None if the actor has no process."""
        found = self.living_processes(name)
        return max(found, key=lambda process: process.started) if found else None

    def running(self) -> dict[str, ProcessId]:
        return {name: process for name in self.actors() if (process := self.actor(name))}

    def living_processes(self, name: str) -> list[ProcessId]:
        """Return the actor's live processes, including those that have been superseded."""
        found = []
        for path in self.place.path.joinpath("logs").glob(f"{name}-*.jsonl"):
            match = _LOG_FILE.fullmatch(path.name)
            if match is None or match[1] != name:
                continue
            process = identify(int(match[2]))
            if process is not None and _has_open(process.pid, path):
                found.append(process)
        return found

    def server(self, name: str) -> ProcessId | None:
        """Return a server process of the deployment's own Ray head: gcs_server or raylet."""
        for process in processes_of_head(Path(self.record().temp_dir)):
            with suppress(psutil.NoSuchProcess):
                if psutil.Process(process.pid).name() == name:
                    return process
        return None

    def all_processes(self) -> list[ProcessId]:
        """Return all processes of the deployment, those that would restart the others first."""
        record = self.record()
        return [
            *filter(None, [record.guardian]),
            record.owner,
            *processes_of_head(Path(record.temp_dir)),
        ]

    def successor(self, name: str, before: ProcessId | None, limit_s: float) -> ProcessId | None:
        """Wait for the process that replaces `before`; return None after the time limit."""
        return dict(self.successors({name: before}, limit_s)).get(name)

    def successors(
        self, before: Mapping[str, ProcessId | None], limit_s: float
    ) -> Iterator[tuple[str, ProcessId]]:
        """Yield the replacement process of each actor as it appears, until the time is up."""
        waiting = dict(before)
        end_s = time.monotonic() + limit_s
        while waiting and time.monotonic() < end_s:
            for name, old in list(waiting.items()):
                found = self.actor(name)
                if found and found != old and (old is None or found.started >= old.started):
                    del waiting[name]
                    yield name, found
            time.sleep(POLL_S)

    def has_logged(self, name: str, process: ProcessId, event: str) -> bool:
        path = self.place.path / "logs" / f"{name}-{process.pid}.jsonl"
        return path.is_file() and f'"event":"{event}"' in path.read_text(errors="replace")

    def wait_serving(self, other_than: str, limit_s: float) -> bool:
        """Wait until the deployment of a run has started again; return False on a timeout."""
        end_s = time.monotonic() + limit_s
        while time.monotonic() < end_s:
            record = self.place.running()
            is_serving = record is not None and record.state == "serving"
            if record and is_serving and of_start(record.run) != of_start(other_than):
                return True
            time.sleep(POLL_S * 10)
        return False


def require_unused(data: Path, user: str) -> None:
    if place_at(data).running() is not None:
        problem = f"a deployment is already running on {data}, but {user} needs to start its own"
        raise DefiniteError(ErrorCode.DATA_DIR_IN_USE, f"{problem}: name another directory")


def send(process: ProcessId, number: signal.Signals) -> bool:
    """Send a signal to the process, unless its pid was reused; return whether it was alive."""
    with suppress(ProcessLookupError):
        if is_alive(process):
            os.kill(process.pid, number)
            return True
    return False


def _has_open(pid: int, path: Path) -> bool:
    with suppress(OSError):
        # The kernel reports the path without links and without "..".
        real_path = path.resolve()
        for entry in Path(f"/proc/{pid}/fd").iterdir():
            with suppress(OSError):
                if entry.readlink() == real_path:
                    return True
    return False
