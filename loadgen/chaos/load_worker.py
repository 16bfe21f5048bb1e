"""The load driver of a chaos run as a process of its own, which may be killed and restarted.

Run as `python -m raytx.loadgen.chaos.load_worker`. Commands are JSON lines on stdin, answers JSON
lines on stdout. It ends with its parent, and Ray ends it when the head is lost. After a restart it
repeats its last keys.
"""

from __future__ import annotations

import argparse
import json
import os
import sys
import threading
import time
import zlib
from collections import Counter, deque
from collections.abc import Iterator, Sequence
from functools import partial
from pathlib import Path
from typing import Any

import ray

from raytx.loadgen.chaos.recovery_times import Kill, RecoveryTimer
from raytx.loadgen.clients.closed_loop import Driver
from raytx.loadgen.clients.history import Call, HistoryWriter
from raytx.loadgen.clients.measurements import Tally
from raytx.loadgen.workloads.retail import LineRange, make_baskets, parse_lines
from raytx.loadgen.workloads.workload import Answer, SeedDataFeed, Work, Workload
from raytx.orchestrator.client.client import Client
from raytx.orchestrator.client.handle import Handle
from raytx.orchestrator.core.ids import partition_of_key
from raytx.orchestrator.deploy.attachment import attach
from raytx.orchestrator.errors import RaytxError
from raytx.orchestrator.rpc.transport import service_actor

BASKETS = 10_000
# Reserved orders: each is placed once, right after a kill
PROBES = 10_000
# One of so many SKUs is scarce
SCARCE_ONE_IN = 8
SCARCE_PART = 200


def make_workload(run: str, seed: int, orders: int, lines: LineRange | None) -> Workload:
    """Return the orders of a run, with the reserved ones (`PROBES`) at the end.

    Args:
        run: token in all ids and keys.
        seed: of the orders' contents.
        orders: maximum number of orders.
        lines: lines per order; None: as measured at a real shop.
    """
    return Workload(
        make_baskets(min(orders, BASKETS), seed, lines), orders=orders + PROBES, run=run
    )


def scarce_seed_inputs(workload: Workload) -> list[dict[str, Any]]:
    """Return the seed data with too little stock of some SKUs, so that orders for them abort."""
    inputs = workload.seed_inputs()
    for seed in inputs:
        for line in seed["stock"]:
            if zlib.crc32(line["sku"].encode()) % SCARCE_ONE_IN == 0:
                line["quantity"] = max(1, line["quantity"] // SCARCE_PART)
    return inputs


class EndlessFeed:
    """Orders in sequence until `draining` is set, or none is left.

    Args:
        workload: its last `PROBES` orders are not placed.
        first: number of the first order.
    """

    def __init__(self, workload: Workload, first: int) -> None:
        self.next = first
        self._settled: deque[tuple[int, str, str]] = deque()
        self.draining = False
        self._workload, self._end = workload, workload.orders - PROBES

    def take(self) -> Work | None:
        """See `Feed.take`."""
        if self.draining or self.next >= self._end:
            return None
        self.next += 1
        return self._workload.work(self.next - 1)

    def again(self, number: int) -> Work:
        """See `Feed.again`."""
        return self._workload.work(number)

    def settle(self, number: int, answer: Answer, code: str) -> None:
        """See `Feed.settle`."""
        self._settled.append((number, answer.name, code))

    def take_settled(self) -> list[tuple[int, str, str]]:
        """Return number, answer and code of the orders that were settled since the last call."""
        return [self._settled.popleft() for _ in range(len(self._settled))]


class Probes:
    """The reserved orders, placed one by one right after a kill.

    The first outcome after the kill then does not depend on when the next order is due.

    Args:
        workload: its last `PROBES` orders are taken.
        first: how many the driver's earlier processes have taken.
        shards: number of shards.
    """

    def __init__(self, workload: Workload, first: int, shards: int) -> None:
        self.taken = first
        self._workload, self._shards = workload, shards

    def take(self, actor: str) -> Work | None:
        """Return the next order that the actor takes part in; None when all are taken."""
        for number in self._numbers():
            work = self._workload.work(number)
            if (
                not actor.startswith("shard-")
                or f"shard-{partition_of_key(work.key) % self._shards}" == actor
            ):
                return work
        return None

    def _numbers(self) -> Iterator[int]:
        while self.taken < PROBES:
            self.taken += 1
            yield self._workload.orders - self.taken


SEED_CONCURRENCY = 8
PATIENCE_S = 180.0
EXIT_FAILED = 3
# One of so many orders is submitted twice, and one of so many is cancelled
TWICE_ONE_IN = 40
CANCELLED_ONE_IN = 80


class LoadWorker:
    """Places orders until the command `drain`.

    Args:
        client: a client of the deployment.
        options: of the command line.
        out: file descriptor for the messages.
    """

    def __init__(self, client: Client, options: argparse.Namespace, out: int) -> None:
        self._client, self._out = client, out
        self._write_lock = threading.Lock()
        shards = client.deployment.settings.shards
        self._workload = make_workload(
            options.run, options.seed, options.orders, parse_lines(options.lines)
        )
        self._feed = EndlessFeed(self._workload, options.first)
        self._probes = Probes(self._workload, options.probe, shards)
        self._recoveries = RecoveryTimer(shards, self._on_recovery)
        self._history = HistoryWriter(options.history, f"driver-{options.life}")
        self._port = ChaosClient(client, self._history, self._recoveries)
        self._concurrency = options.concurrency

    def run(self, *, seed: bool) -> None:
        """Load the seed data if asked to, then place orders until drained."""
        if seed:
            feed = SeedDataFeed(self._workload.run, scarce_seed_inputs(self._workload))
            Driver(self._port, feed, concurrency=SEED_CONCURRENCY, patience_s=PATIENCE_S).run()
        threading.Thread(target=self._listen, name="load-commands", daemon=True).start()
        with self._history:
            self._send(placing=True)
            Driver(
                self._port,
                self._feed,
                concurrency=self._concurrency,
                patience_s=PATIENCE_S,
                progress=self._progress,
            ).run()
            self._send(drained=True)

    def _listen(self) -> None:
        for line in sys.stdin:
            command = json.loads(line)
            if "watch_recovery" in command:
                self._watch_recovery(Kill(*command["watch_recovery"]))
            elif "ray_kill" in command:
                self._ray_kill(command["ray_kill"])
            elif "drain" in command:
                self._feed.draining = True
        # The parent has ended
        os._exit(EXIT_FAILED)

    def _watch_recovery(self, kill: Kill) -> None:
        self._recoveries.add(kill)
        work = self._probes.take(kill.actor)
        if work is not None:
            self._port.submit(work.saga, work.input, key=work.key)

    def _ray_kill(self, actor: str) -> None:
        name = actor if actor == "log" or actor.startswith("shard-") else service_actor(actor)
        try:
            handle = self._client.deployment.actor(name)
            at_ns = time.monotonic_ns()
            ray.kill(handle, no_restart=False)
        except Exception as error:  # noqa: BLE001 - whatever Ray raises, this process keeps placing orders
            self._send(ray_killed=actor, at_ns=0, error=str(error))
        else:
            self._send(ray_killed=actor, at_ns=at_ns)

    def _on_recovery(self, kill: Kill, took_ms: float) -> None:
        self._send(resolved=kill.number, took_ms=round(took_ms, 3))

    def _progress(self, tally: Tally, in_flight: int) -> None:
        self._send(
            next=self._feed.next,
            probe=self._probes.taken,
            settled=self._feed.take_settled(),
            in_flight=in_flight,
            repeats=tally.repeats,
            **self._port.counts,
        )

    def _send(self, **message: Any) -> None:
        with self._write_lock:
            os.write(self._out, json.dumps(message).encode() + b"\n")


class ChaosClient:
    """A driver's `Port` that records every request, and repeats or cancels some orders at once.

    An order's key determines whether it is repeated or cancelled.

    Args:
        client: a client of the deployment.
        history: records every request.
        recoveries: observes every outcome.
    """

    def __init__(self, client: Client, history: HistoryWriter, recoveries: RecoveryTimer) -> None:
        self._client, self._history, self._recoveries = client, history, recoveries
        self._lock = threading.Lock()
        # Number of repeated and of cancelled orders
        self.counts: Counter[str] = Counter()

    def submit(self, saga: str, data: Any, *, key: str) -> Handle:
        """Submit, and repeat or cancel the order if its key says so."""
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
        asked = {"amount_minor": data["amount_minor"]} if "amount_minor" in data else {}
        number = self._history.invoke(key, saga=saga, asked=asked)
        began_ns = time.monotonic_ns()
        handle = self._client.submit(saga, data, key=key)
        handle.add_done_callback(partial(self._on_outcome, number, began_ns))
        return handle

    def _on_outcome(self, number: int, began_ns: int, handle: Handle) -> None:
        self._history.done(number, handle)
        try:
            committed = handle.outcome(timeout_s=0).committed
        except RaytxError:
            # Refused, or the client was closed: this shows no recovery
            return
        self._recoveries.see(handle.key, began_ns, time.monotonic_ns(), committed=committed)

    def _count(self, what: str) -> None:
        with self._lock:
            self.counts[what] += 1


def main(arguments: Sequence[str] | None = None) -> int:
    """Place orders; return the exit code."""
    out = os.dup(1)
    # Ray prints to stdout, which is for messages
    os.dup2(2, 1)
    options = _parse(arguments)
    try:
        with Client(attach(options.data)) as client:
            LoadWorker(client, options, out).run(seed=options.books)
    except RaytxError as error:
        sys.stderr.write(f"{error}\n")
        return EXIT_FAILED
    return 0


def _parse(arguments: Sequence[str] | None) -> argparse.Namespace:
    parser = argparse.ArgumentParser(
        prog="python -m raytx.loadgen.chaos.load_worker", description="The load of a chaos run."
    )
    parser.add_argument("--data", type=Path, required=True)
    parser.add_argument("--history", type=Path, required=True)
    parser.add_argument("--run", required=True, help="token in ids and keys")
    parser.add_argument("--seed", type=int, required=True, help="of the orders")
    parser.add_argument("--orders", type=int, required=True, help="at most")
    parser.add_argument("--lines", help="of an order, MIN-MAX")
    parser.add_argument("--concurrency", type=int, required=True)
    parser.add_argument("--life", type=int, default=1, help="number of this driver process")
    parser.add_argument("--first", type=int, default=0, help="order to begin with")
    parser.add_argument("--probe", type=int, default=0, help="probes placed before")
    parser.add_argument("--books", action="store_true", help="load the seed data first")
    return parser.parse_args(arguments)


if __name__ == "__main__":
    sys.exit(main())
