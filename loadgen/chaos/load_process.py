"""The load driver of a chaos run: a child process that is killed and restarted.

`LoadProcess` is the parent's side, and `LoadWorker` the child's. Commands are JSON lines on the
child's stdin, and messages JSON lines on its stdout. The child exits with its parent, and Ray ends
it when the head is lost. After a restart it retries its last keys.
"""

from __future__ import annotations

import itertools
import json
import os
import subprocess
import sys
import threading
import time
import zlib
from collections import Counter, deque
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import Any

import msgspec

from raytx.loadgen.chaos.inject import ray_kill
from raytx.loadgen.chaos.recovery_times import Kill, RecoveryTimer
from raytx.loadgen.clients.closed_loop import Driver
from raytx.loadgen.clients.history import Call, HistoryWriter, RecordedClient
from raytx.loadgen.clients.measurements import Tally
from raytx.loadgen.workloads.retail import LineRange, make_baskets, parse_lines
from raytx.loadgen.workloads.workload import Answer, SeedDataFeed, Work, Workload
from raytx.orchestrator.client.client import Client
from raytx.orchestrator.client.handle import Handle
from raytx.orchestrator.core.ids import partition_of_key
from raytx.orchestrator.deploy.attachment import attach
from raytx.orchestrator.errors import ErrorCode, IndefiniteError, RaytxError

# After a restart, the driver places this many of its last orders again
REPEATED = 512
START_S_MAX = 120.0
RAY_KILL_S_MAX = 10.0
PATIENCE_S = 180.0
SEED_CONCURRENCY = 8
EXIT_FAILED = 3
BASKETS = 10_000
# Reserved orders, each of which is placed once, right after a kill
PROBES = 10_000
# One of so many SKUs is scarce, and has this fraction of the stock that is ordered
SCARCE_ONE_IN, SCARCE_PART = 8, 200
# One of so many orders is submitted twice, and one of so many is cancelled
TWICE_ONE_IN, CANCELLED_ONE_IN = 40, 80


class LoadOptions(msgspec.Struct, kw_only=True):
    """The load; `orders` is a maximum. Every driver process writes a file in `histories`."""

    data: str
    histories: str
    run: str
    seed: int
    orders: int
    lines: str | None
    concurrency: int


class Progress(msgspec.Struct):
    """The next order and probe of a driver process, and its counts since it started."""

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


class LoadProcess:
    """A `Load` that starts, kills and restarts the driver under the prefix `command`."""

    def __init__(
        self, options: LoadOptions, environment: Mapping[str, str], command: Sequence[str]
    ) -> None:
        self._options, self.environment, self._command = options, environment, command
        self._process: subprocess.Popen[bytes] | None = None
        self._changed = threading.Condition()
        self._numbers = itertools.count(1)
        self._took_ms: dict[int, float] = {}
        self._ray_killed_ns: int | None = None
        self._placing = self._ended = self.drained = False
        self._past: Counter[str] = Counter()
        self.starts = 0
        self.progress = Progress()
        self.counts = OutcomeCounts(options.orders)

    def start(self) -> None:
        """Start the driver where the last one stopped; raise E_UNREACHABLE if it places nothing."""
        self.close()
        self._past.update(self.progress.counts)
        self.progress = Progress(max(0, self.progress.next - REPEATED), self.progress.probe + 1)
        self.starts += 1
        self._placing = self._ended = self.drained = False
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
            raise IndefiniteError(ErrorCode.UNREACHABLE, message)

    def kill(self) -> bool:
        was_running = not self.ended
        if self._process is not None:
            self._process.kill()
            self._process.wait()
        return was_running

    def close(self) -> None:
        self.kill()
        process, self._process = self._process, None
        for pipe in filter(None, [process.stdin, process.stdout] if process else []):
            # Data that is still buffered has no reader any more
            with suppress(OSError):
                pipe.close()

    def drain(self) -> None:
        """Tell the driver to place no more orders, and to exit when all have an outcome."""
        self._send(drain=True)

    def wait_drained(self, limit_s: float) -> bool:
        self._wait(lambda: self.drained, limit_s)
        return self.drained

    @property
    def ended(self) -> bool:
        return self._ended or self._process is None or self._process.poll() is not None

    def watch_recovery(self, actor: str, at_ns: int) -> int:
        number = next(self._numbers)
        self._send(watch_recovery=[number, actor, at_ns])
        return number

    def took_ms(self, number: int, limit_s: float) -> float | None:
        self._wait(lambda: number in self._took_ms, limit_s)
        return self._took_ms.get(number)

    def ray_kill(self, actor: str) -> int:
        self._ray_killed_ns = None
        self._send(ray_kill=actor)
        self._wait(lambda: self._ray_killed_ns is not None, RAY_KILL_S_MAX)
        return self._ray_killed_ns or 0

    def total(self) -> Counter[str]:
        """Return the outcomes of all driver processes, and the orders repeated or cancelled."""
        return self._past + self.counts.outcomes.copy() + Counter(self.progress.counts)

    def _listen(self, process: subprocess.Popen[bytes]) -> None:
        assert process.stdout is not None
        for line in process.stdout:
            with self._changed:
                # A line is incomplete if the driver was killed while it wrote
                if process is self._process and line.endswith(b"\n"):
                    self._take(json.loads(line))
                self._changed.notify_all()
        process.wait()
        with self._changed:
            self._ended |= process is self._process
            self._changed.notify_all()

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
        # If the driver has exited, the caller notices that while it waits for the answer
        with suppress(OSError):
            self._process.stdin.write(json.dumps(command).encode() + b"\n")
            self._process.stdin.flush()

    def _wait(self, condition: Callable[[], bool], limit_s: float) -> None:
        with self._changed:
            self._changed.wait_for(lambda: condition() or self._ended, limit_s)


class LoadWorker:
    """Places orders until the command `drain`; `out` is the file descriptor for its messages."""

    def __init__(
        self, client: Client, options: LoadOptions, life: int, first: Progress, out: int
    ) -> None:
        self._client, self._options, self._life, self._out = client, options, life, out
        self._write_lock = threading.Lock()
        shards, lines = client.deployment.settings.shards, parse_lines(options.lines)
        self._workload = make_workload(options.run, options.seed, options.orders, lines)
        self._feed = EndlessFeed(self._workload, first.next)
        self._probes = Probes(self._workload, first.probe, shards)
        self._recoveries = RecoveryTimer(shards, self._on_recovery)
        name = f"driver-{life}"
        self._history = HistoryWriter(Path(options.histories, f"{name}.jsonl"), name)
        self._port = ChaosClient(client, self._history, self._recoveries)

    def run(self) -> None:
        drive = partial(Driver, self._port, patience_s=PATIENCE_S)
        if self._life == 1:
            seed_data = SeedDataFeed(self._workload.run, scarce_seed_inputs(self._workload))
            drive(seed_data, concurrency=SEED_CONCURRENCY).run()
        threading.Thread(target=self._listen, name="load-commands", daemon=True).start()
        with self._history:
            self._send(placing=True)
            drive(self._feed, concurrency=self._options.concurrency, progress=self._progress).run()
            self._send(drained=True)

    def _listen(self) -> None:
        for line in sys.stdin:
            command = json.loads(line)
            if "watch_recovery" in command:
                kill = Kill(*command["watch_recovery"])
                self._recoveries.add(kill)
                if work := self._probes.take(kill.actor):
                    self._port.submit(work.saga, work.input, key=work.key)
            elif "ray_kill" in command:
                self._send(ray_killed_ns=ray_kill(self._client.deployment, command["ray_kill"]))
            elif "drain" in command:
                self._feed.draining = True
        # The parent has exited
        os._exit(EXIT_FAILED)

    def _on_recovery(self, kill: Kill, took_ms: float) -> None:
        self._send(recovered=kill.number, took_ms=round(took_ms, 3))

    def _progress(self, _tally: Tally, in_flight: int) -> None:
        progress = Progress(self._feed.next, self._probes.taken, in_flight, dict(self._port.counts))
        self._send(progress=progress, settled=self._feed.take_settled())

    def _send(self, **message: Any) -> None:
        with self._write_lock:
            os.write(self._out, msgspec.json.encode(message) + b"\n")


def make_workload(run: str, seed: int, orders: int, lines: LineRange | None) -> Workload:
    """Return the orders of a run, followed by the `PROBES`."""
    baskets = make_baskets(min(orders, BASKETS), seed, lines)
    return Workload(baskets, orders=orders + PROBES, run=run)


def scarce_seed_inputs(workload: Workload) -> list[dict[str, Any]]:
    """Return the seed data with too little stock of some SKUs, so that orders for them abort."""
    inputs = workload.seed_inputs()
    for seed in inputs:
        for line in seed["stock"]:
            if zlib.crc32(line["sku"].encode()) % SCARCE_ONE_IN == 0:
                line["quantity"] = max(1, line["quantity"] // SCARCE_PART)
    return inputs


class EndlessFeed:
    """A `Feed` of the orders from `first` on, without the probes, until `draining` is set."""

    def __init__(self, workload: Workload, first: int) -> None:
        self.next, self.draining = first, False
        self._settled: deque[tuple[int, str, str]] = deque()
        self._workload, self._end = workload, workload.orders - PROBES

    def take(self) -> Work | None:
        if self.draining or self.next >= self._end:
            return None
        self.next += 1
        return self._workload.work(self.next - 1)

    def again(self, number: int) -> Work:
        return self._workload.work(number)

    def settle(self, number: int, answer: Answer, code: str) -> None:
        self._settled.append((number, answer.name, code))

    def take_settled(self) -> list[tuple[int, str, str]]:
        return [self._settled.popleft() for _ in range(len(self._settled))]


class Probes:
    """The reserved orders, which make a recovery time independent of when the next order is due."""

    def __init__(self, workload: Workload, taken: int, shards: int) -> None:
        self._workload, self.taken, self._shards = workload, taken, shards

    def take(self, actor: str) -> Work | None:
        """Return the next order that the actor takes part in; None when all are taken."""
        while self.taken < PROBES:
            self.taken += 1
            work = self._workload.work(self._workload.orders - self.taken)
            shard = f"shard-{partition_of_key(work.key) % self._shards}"
            if actor == shard or not actor.startswith("shard-"):
                return work
        return None


class ChaosClient:
    """A driver's `Port` that records every request, and repeats or cancels some orders by key."""

    def __init__(self, client: Client, history: HistoryWriter, recoveries: RecoveryTimer) -> None:
        self._client, self._history, self._recoveries = client, history, recoveries
        self._recorded = RecordedClient(client, history)
        self._lock = threading.Lock()
        self.counts: Counter[str] = Counter()

    def submit(self, saga: str, data: Any, *, key: str) -> Handle:
        handle = self._submit(saga, data, key)
        draw = zlib.crc32(key.encode())
        if draw % TWICE_ONE_IN == 0:
            self._count("repeated")
            self._submit(saga, data, key)
        if draw % CANCELLED_ONE_IN == 1:
            self._count("cancelled")
            number = self._history.invoke(key, call=Call.CANCEL)
            self._client.cancel(key=key).add_done_callback(partial(self._history.done, number))
        return handle

    def _submit(self, saga: str, data: Any, key: str) -> Handle:
        began_ns = time.monotonic_ns()
        handle = self._recorded.submit(saga, data, key=key)
        handle.add_done_callback(partial(self._on_outcome, began_ns))
        return handle

    def _on_outcome(self, began_ns: int, handle: Handle) -> None:
        # A refusal or a closed client proves no recovery
        with suppress(RaytxError):
            committed = handle.outcome(timeout_s=0).committed
            self._recoveries.see(handle.key, began_ns, time.monotonic_ns(), committed=committed)

    def _count(self, what: str) -> None:
        with self._lock:
            self.counts[what] += 1


def _main(arguments: str) -> int:
    out = os.dup(1)
    # Ray prints to stdout, which carries the messages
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
