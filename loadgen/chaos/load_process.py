"""The load driver of a chaos run: a child process that is killed and started again."""

from __future__ import annotations

import itertools
import json
import subprocess
import sys
import threading
import time
from collections import Counter
from collections.abc import Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from raytx.loadgen.workloads.workload import Answer
from raytx.orchestrator.errors import ErrorCode, IndefiniteError
from raytx.orchestrator.storage.processes import ProcessId, identify

# After a restart, the driver places so many of its last orders again
REPEATED = 512
START_S_MAX = 120.0
RAY_KILL_S_MAX = 10.0


@dataclass(frozen=True, slots=True)
class LoadOptions:
    """The load.

    Attributes:
        data: data directory of the deployment.
        histories: directory in which every driver process writes its history.
        run: token in ids and keys.
        seed: of the orders.
        orders: maximum number of orders.
        lines: lines per order, `MIN-MAX`; None: as measured at a real shop.
        concurrency: orders in flight.
        errors: file for the driver's stderr.
        environment: of the driver's process, until `LoadProcess.environment` is set.
        command: prefix of the driver's command, such as `ip netns exec NAME`.
    """

    data: Path
    histories: Path
    run: str
    seed: int
    orders: int
    lines: str | None
    concurrency: int
    errors: Path
    environment: Mapping[str, str]
    command: tuple[str, ...] = ()


@dataclass(slots=True)
class Progress:
    """The last progress message of the present driver process, which counts from its start."""

    next: int = 0
    probe: int = 0
    in_flight: int = 0
    repeated: int = 0
    cancelled: int = 0


class OutcomeCounts:
    """Counts the outcome of each order once, although a restarted driver repeats orders.

    Args:
        orders: how many there are at most.
    """

    def __init__(self, orders: int) -> None:
        self.outcomes: Counter[str] = Counter()
        self.aborted_by_code: Counter[str] = Counter()
        self._has_outcome = bytearray(orders)

    def add(self, number: int, answer: str, code: str) -> None:
        """Count an entry of `EndlessFeed.take_settled`."""
        if self._has_outcome[number]:
            return
        self._has_outcome[number] = Answer[answer] in (Answer.COMMITTED, Answer.ABORTED)
        self.outcomes[answer] += 1
        if Answer[answer] is Answer.ABORTED:
            self.aborted_by_code[code] += 1


class LoadProcess:
    """Starts, kills and restarts the driver; `total` adds up all its processes.

    Args:
        options: the load.
    """

    def __init__(self, options: LoadOptions) -> None:
        self._options = options
        # Of the next driver process
        self.environment: Mapping[str, str] = options.environment
        self._process: subprocess.Popen[bytes] | None = None
        self._changed = threading.Condition()
        self._numbers = itertools.count(1)
        self._took_ms: dict[int, float] = {}
        self._ray_killed: dict[str, Any] | None = None
        self._placing = self._ended = self.drained = False
        # Whether any driver process has placed orders
        self._placed = False
        self.starts = 0
        self.progress = Progress()
        self._past: Counter[str] = Counter()
        self._counts = OutcomeCounts(options.orders)

    def start(self) -> None:
        """Start the driver, or restart it where it ended, and wait until it places orders.

        Raises:
            IndefiniteError: E_UNREACHABLE: it does not.
        """
        self._close()
        last, self.progress = self.progress, Progress()
        self._past["repeated"] += last.repeated
        self._past["cancelled"] += last.cancelled
        self.progress.next, self.progress.probe = max(0, last.next - REPEATED), last.probe + 1
        self.starts += 1
        self._placing = self._ended = self.drained = False
        with self._options.errors.open("ab") as errors:
            self._process = process = subprocess.Popen(  # noqa: S603 - this interpreter, this package
                self._command(),
                stdin=subprocess.PIPE,
                stdout=subprocess.PIPE,
                stderr=errors,
                env=dict(self.environment),
            )
        threading.Thread(
            target=self._listen, args=(process,), name="load-messages", daemon=True
        ).start()
        self._wait(lambda: self._placing or self._ended, START_S_MAX)
        if not self._placing:
            code = process.poll()
            self.kill()
            raise IndefiniteError(
                ErrorCode.UNREACHABLE,
                f"the load driver did not start (exit code {code}): see {self._options.errors}",
            )
        self._placed = True

    def kill(self) -> ProcessId | None:
        """Send SIGKILL to the driver; return its process."""
        if self._process is None:
            return None
        found = identify(self._process.pid)
        self._process.kill()
        self._process.wait()
        return found

    def drain(self) -> None:
        """Have the driver place no more orders, and end when all have an outcome."""
        self._send(drain=True)

    def wait_drained(self, limit_s: float) -> bool:
        """Wait until all orders have an outcome; return whether they have."""
        return self._wait(lambda: self.drained or self._ended, limit_s) and self.drained

    @property
    def ended(self) -> bool:
        """Return whether the driver's process has ended, or never started."""
        return self._ended or self._process is None or self._process.poll() is not None

    def watch_recovery(self, actor: str, at_ns: int) -> int:
        """See `Load.watch_recovery`."""
        number = next(self._numbers)
        self._send(watch_recovery=[number, actor, at_ns])
        return number

    def took_ms(self, number: int, limit_s: float) -> float | None:
        """See `Load.took_ms`; None also if the driver has ended."""
        self._wait(lambda: number in self._took_ms or self._ended, limit_s)
        return self._took_ms.get(number)

    def ray_kill(self, actor: str) -> int:
        """See `Load.ray_kill`; the time is in ns of the monotonic clock."""
        self._ray_killed = None
        self._send(ray_kill=actor)
        self._wait(lambda: self._ray_killed is not None or self._ended, RAY_KILL_S_MAX)
        return int(self._ray_killed["at_ns"]) if self._ray_killed else 0

    def total(self) -> Counter[str]:
        """Return the total number of outcomes, and of orders repeated or cancelled on purpose."""
        return (
            self._past
            + self._counts.outcomes.copy()
            + Counter(repeated=self.progress.repeated, cancelled=self.progress.cancelled)
        )

    def aborted_by_code(self) -> Counter[str]:
        """Return the number of aborts by code, from all driver processes."""
        return self._counts.aborted_by_code.copy()

    def close(self) -> None:
        """End the driver."""
        self.kill()
        self._close()

    def _command(self) -> list[str]:
        options = self._options
        command = [
            *options.command,
            sys.executable,
            "-m",
            "raytx.loadgen.chaos.load_worker",
            "--data",
            str(options.data),
            "--history",
            str(options.histories / f"driver-{self.starts}.jsonl"),
            "--run",
            options.run,
            "--seed",
            str(options.seed),
            "--orders",
            str(options.orders),
            "--concurrency",
            str(options.concurrency),
            "--life",
            str(self.starts),
            "--first",
            str(self.progress.next),
            "--probe",
            str(self.progress.probe),
        ]
        command += [] if options.lines is None else ["--lines", options.lines]
        return command if self._placed else [*command, "--books"]

    def _listen(self, process: subprocess.Popen[bytes]) -> None:
        assert process.stdout is not None
        for line in process.stdout:
            if not line.endswith(b"\n"):
                # The driver was killed while it wrote
                break
            message = json.loads(line)
            with self._changed:
                if process is self._process:
                    self._take(message)
                self._changed.notify_all()
        process.wait()
        with self._changed:
            if process is self._process:
                self._ended = True
            self._changed.notify_all()

    def _take(self, message: dict[str, Any]) -> None:
        if "resolved" in message:
            self._took_ms[message["resolved"]] = message["took_ms"]
        elif "ray_killed" in message:
            self._ray_killed = message
        elif "next" in message:
            for settled in message["settled"]:
                self._counts.add(*settled)
            known = Progress.__dataclass_fields__
            self.progress = Progress(
                **{name: value for name, value in message.items() if name in known}
            )
        self._placing = self._placing or "placing" in message
        self.drained = self.drained or "drained" in message

    def _send(self, **command: Any) -> None:
        assert self._process is not None
        assert self._process.stdin is not None
        try:
            self._process.stdin.write(json.dumps(command).encode() + b"\n")
            self._process.stdin.flush()
        except OSError:
            # It has ended, which the caller notices while waiting for the answer
            return

    def _wait(self, condition: Any, limit_s: float) -> bool:
        end_s = time.monotonic() + limit_s
        with self._changed:
            return bool(self._changed.wait_for(condition, end_s - time.monotonic()))

    def _close(self) -> None:
        process, self._process = self._process, None
        if process is not None:
            process.kill()
            process.wait()
            for pipe in (process.stdin, process.stdout):
                if pipe is not None:
                    try:
                        pipe.close()
                    except OSError:
                        # Data that is still buffered has no reader any more
                        continue
