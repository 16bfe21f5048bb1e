"""The load driver of a chaos run: a child process that is killed and restarted.

`LoadProcess` is the parent's side, and `LoadWorker` is the child's. The child reads commands from
stdin and writes messages to stdout, both as JSON lines. The child exits with its parent, and is
terminated by Ray when the head is lost. A restarted child retries the most recent keys.
"""

import json
import os
import random
import subprocess
import sys
import threading
import time
from collections import Counter
from collections.abc import Mapping, Sequence
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import Any

import msgspec

from raytx.client.client import Client
from raytx.deploy.connection.attachment import attach
from raytx.errors import RaytxError, unreachable_error
from raytx.loadgen.chaos.chaos_workload import (
    ChaosClient,
    ChaosWorkload,
    EndlessFeed,
    LoadOptions,
    Probes,
)
from raytx.loadgen.chaos.inject import ray_kill
from raytx.loadgen.chaos.recovery_times import Kill, Load, RecoveryTimer
from raytx.loadgen.clients.closed_loop import Driver
from raytx.loadgen.clients.history import HistoryWriter
from raytx.loadgen.clients.measurements import Tally
from raytx.loadgen.workloads.workload import Answer

# After a restart, the driver places this many of its last orders again.
REPEATED = 512
START_S_MAX = 120.0
RAY_KILL_S_MAX = 10.0
PATIENCE_S = 180.0
SEED_CONCURRENCY = 8
EXIT_FAILED = 3
SNAPSHOT_PAUSE_S = 0.1


class Progress(msgspec.Struct):
    """The numbers of a driver's next order and next probe, and its counts since it started."""

    next: int = 0
    probe: int = 0
    in_flight: int = 0
    counts: dict[str, int] = {}


class OutcomeCounts:
    """Counts the outcome of each order once, although a restarted driver repeats orders."""

    def __init__(self, orders: int) -> None:
        self.outcomes: Counter[str] = Counter()
        self.aborted_by_code: Counter[str] = Counter()
        self._has_outcome = bytearray(orders)

    def add(self, number: int, answer: str, code: str) -> None:
        if self._has_outcome[number]:
            return
        self._has_outcome[number] = Answer[answer] in (Answer.COMMITTED, Answer.ABORTED)
        self.outcomes[answer] += 1
        if Answer[answer] is Answer.ABORTED:
            self.aborted_by_code[code] += 1


class LoadProcess(Load):
    """Starts, kills and restarts the driver, with `command` as a prefix to its command line."""

    def __init__(
        self, options: LoadOptions, environment: Mapping[str, str], command: Sequence[str]
    ) -> None:
        super().__init__()
        self._options = options
        self.environment = environment
        self._command = command
        self._process: subprocess.Popen[bytes] | None = None
        self._ray_killed_ns: int | None = None
        self.drained = False
        self._past: Counter[str] = Counter()
        self.starts = 0
        self.progress = Progress()
        self.counts = OutcomeCounts(options.orders)

    def start(self) -> None:
        """Resume the load in a new driver, or raise E_UNREACHABLE if the driver places no order."""
        self.close()
        self._past.update(self.progress.counts)
        self.progress = Progress(max(0, self.progress.next - REPEATED), self.progress.probe + 1)
        self.starts += 1
        self._placing = False
        self._ended = False
        self.drained = False
        log = Path(self._options.histories, "driver.log")
        arguments = msgspec.json.encode([self._options, self.starts, self.progress])
        with log.open("ab") as errors:
            self._process = process = subprocess.Popen(  # noqa: S603 - this interpreter and module
                [*self._command, sys.executable, "-m", __name__, arguments],
                stdin=subprocess.PIPE,
                stdout=subprocess.PIPE,
                stderr=errors,
                env=dict(self.environment),
            )
        threading.Thread(target=self._listen, args=[process], name="load", daemon=True).start()
        self._wait(lambda: self._placing, START_S_MAX)
        if not self._placing:
            message = f"the load driver did not start (exit code {process.poll()}): see {log}"
            self.kill()
            raise unreachable_error(message)

    def kill(self) -> bool:
        was_running = not self.ended
        if self._process is not None:
            self._process.kill()
            self._process.wait()
        return was_running

    def close(self) -> None:
        self.kill()
        process = self._process
        self._process = None
        for pipe in filter(None, [process.stdin, process.stdout] if process else []):
            # Flushing the buffer fails if the driver has already exited.
            with suppress(OSError):
                pipe.close()

    def drain(self) -> None:
        self._send(drain=True)

    def wait_drained(self, limit_s: float) -> bool:
        self._wait(lambda: self.drained, limit_s)
        return self.drained

    @property
    def ended(self) -> bool:
        return self._ended or self._process is None or self._process.poll() is not None

    def ray_kill(self, actor: str) -> int:
        self._ray_killed_ns = None
        self._send(ray_kill=actor)
        self._wait(lambda: self._ray_killed_ns is not None, RAY_KILL_S_MAX)
        return self._ray_killed_ns or 0

    def total(self) -> Counter[str]:
        return self._past + self.counts.outcomes.copy() + Counter(self.progress.counts)

    def _listen(self, process: subprocess.Popen[bytes]) -> None:
        assert process.stdout is not None
        for line in process.stdout:
            with self._changing():
                # A line is incomplete if the driver was killed while writing it.
                if process is self._process and line.endswith(b"\n"):
                    self._take(json.loads(line))
        process.wait()
        with self._changing():
            self._ended |= process is self._process

    def _take(self, message: dict[str, Any]) -> None:
        if "recovered" in message:
            self._took_ms[message["recovered"]] = message["took_ms"]
        elif "ray_killed_ns" in message:
            self._ray_killed_ns = message["ray_killed_ns"]
        elif "progress" in message:
            for settled in message["settled"]:
                self.counts.add(*settled)
            self.progress = Progress(**message["progress"])
        self._placing |= "placing" in message
        self.drained |= "drained" in message

    def _send(self, **command: Any) -> None:
        assert self._process is not None
        assert self._process.stdin is not None
        # Ignore a driver that has exited, because the caller finds out while waiting for the
        # answer.
        with suppress(OSError):
            self._process.stdin.write(json.dumps(command).encode() + b"\n")
            self._process.stdin.flush()

    def _watch(self, kill: Kill) -> None:
        self._send(watch_recovery=kill)


class LoadWorker:
    """Places orders until it gets the command `drain`.

    The worker writes its messages to the file descriptor `out`.
    """

    def __init__(
        self, client: Client, options: LoadOptions, life: int, first: Progress, out: int
    ) -> None:
        self._client = client
        self._options = options
        self._life = life
        self._out = out
        self._write_lock = threading.Lock()
        shards = client.deployment.settings.shards
        self._workload = ChaosWorkload(options)
        self._feed = EndlessFeed(self._workload, first.next)
        self._probes = Probes(self._workload, first.probe, shards)
        self._recoveries = RecoveryTimer(shards, self._on_recovery)
        name = f"driver-{life}"
        self._history = HistoryWriter(Path(options.histories, f"{name}.jsonl"), name)
        self._port = ChaosClient(client, self._history, self._recoveries)

    def run(self) -> None:
        drive = partial(Driver, self._port, patience_s=PATIENCE_S)
        if self._life == 1:
            drive(self._workload.opening(), concurrency=SEED_CONCURRENCY).run()
        snapshots = threading.Thread(target=self._take_snapshots, name="snapshots", daemon=True)
        snapshots.start()
        threading.Thread(target=self._listen, name="load-commands", daemon=True).start()
        with self._history:
            self._send(placing=True)
            drive(self._feed, concurrency=self._options.concurrency, progress=self._progress).run()
            snapshots.join()
            self._send(drained=True)

    def _listen(self) -> None:
        for line in sys.stdin:
            command = json.loads(line)
            if "watch_recovery" in command:
                kill = Kill(*command["watch_recovery"])
                self._recoveries.add(kill)
                if work := self._probes.take(kill.actor):
                    self._port.submit(work.flow, work.input, key=work.key)
            elif "ray_kill" in command:
                self._send(ray_killed_ns=ray_kill(self._client.deployment, command["ray_kill"]))
            elif "drain" in command:
                self._feed.draining = True
        # The parent has exited.
        os._exit(EXIT_FAILED)

    def _take_snapshots(self) -> None:
        """Take snapshots until one succeeds after the faults, which may prevent all others."""
        draw = random.Random(f"{self._options.seed}/snapshots/{self._life}")
        notification = self._client.deployment.app.by_service.get("notification")
        # The ordinary shop sends notifications after the commit, so a snapshot may not include
        # them.
        outbox = notification is not None and notification.raytx_kind.locks
        while self._options.snapshots:
            time.sleep(SNAPSHOT_PAUSE_S)
            is_healed = self._feed.draining
            end = self._feed.next + 1
            in_flight = range(max(0, end - 1 - self._options.concurrency), end)
            queries = self._workload.queries(in_flight, draw, outbox=outbox)
            if self._port.take_snapshot(queries) and is_healed:
                return

    def _on_recovery(self, kill: Kill, took_ms: float) -> None:
        self._send(recovered=kill.number, took_ms=round(took_ms, 3))

    def _progress(self, _tally: Tally, in_flight: int) -> None:
        self._port.send_due_events()
        progress = Progress(self._feed.next, self._probes.taken, in_flight, dict(self._port.counts))
        self._send(progress=progress, settled=self._feed.take_settled())

    def _send(self, **message: Any) -> None:
        with self._write_lock:
            os.write(self._out, msgspec.json.encode(message) + b"\n")


def _main(arguments: str) -> int:
    out = os.dup(1)
    # Redirect Ray's output to stderr, because stdout carries the messages to the parent.
    os.dup2(2, 1)
    options, life, first = msgspec.json.decode(arguments, type=tuple[LoadOptions, int, Progress])
    try:
        with Client(attach(Path(options.data))) as client:
            LoadWorker(client, options, life, first, out).run()
    except RaytxError as error:
        sys.stderr.write(f"{error}\n")
        return EXIT_FAILED
    return 0


if __name__ == "__main__":
    sys.exit(_main(sys.argv[1]))
