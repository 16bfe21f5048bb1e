"""The requests of a chaos run: transactions, probes, retries, cancels, events and snapshots.

Inputs and event bodies are derived from a transaction's number or key, so a restarted driver sends
the same ones again.
"""

import heapq
import random
import threading
import time
import zlib
from collections import Counter, deque
from collections.abc import Collection, Iterator
from contextlib import suppress
from functools import partial
from itertools import count, cycle
from pkgutil import resolve_name
from typing import Any

import msgspec

from raytx.actors.service import Refused
from raytx.checkers.list_append import FLOW, SIDES
from raytx.checkers.serial_replay import QueryAnswer
from raytx.client.client import Client
from raytx.client.handle import AnswerHandle, Handle
from raytx.errors import RaytxError
from raytx.loadgen.chaos.recovery_times import NEEDED_BY_ORDERS, RecoveryTimer
from raytx.loadgen.clients.history import ClientCall, HistoryWriter, RecordedClient
from raytx.loadgen.workloads.appends import Appends
from raytx.loadgen.workloads.apps import APPEND, MIXED
from raytx.loadgen.workloads.retail import LineRange, make_baskets, parse_lines
from raytx.loadgen.workloads.workload import (
    PLACE_ORDER,
    Answer,
    Feed,
    SeedDataFeed,
    ShopWorkload,
    Work,
)
from raytx.wire.ids import partition_of_key

BASKETS = 10_000
# The number of orders reserved as probes. Each is placed once, right after a kill.
APPENDS = "raytx.loadgen.workloads.appends:Appends"
PROBES = 10_000
# One SKU in SCARCE_ONE_IN is scarce: its stock covers only 1/SCARCE_PART of the demand.
SCARCE_ONE_IN = 8
SCARCE_PART = 200
# Every flow among the first orders waits, and one of these orders is submitted twice and another is
# cancelled. A short run thus does not depend on luck to meet its minimum counts.
OPENING_ORDERS = 8
# One order in TWICE_ONE_IN is submitted twice, and one in CANCELLED_ONE_IN is cancelled.
TWICE_ONE_IN = 40
CANCELLED_ONE_IN = 80
# One flow in WAITS_ONE_IN waits for an event, for at most WAIT_MS.
WAITS_ONE_IN = 32
WAIT_MS = 1_500
# The delays between a submit and its event, which are used in turn. Events arrive before the flow's
# wait, never, during the wait, too late, or at the timeout.
EVENT_DELAYS_S = (0.0, None, 0.5, 3.0, 0.0, 1.5, 0.5, 1.2)
# For each flow, the input field that makes it wait and the event that it waits for.
_WAITS = {PLACE_ORDER: ("review_ms", "review"), FLOW: ("wait_ms", "go")}
# The number of orders and lists that one snapshot reads.
SNAPSHOT_ORDERS = 4
SNAPSHOT_LISTS = 12
SNAPSHOT_S_MAX = 5.0

# A service, one of its queries, and the request.
Query = tuple[str, str, Any]


class LoadOptions(msgspec.Struct, kw_only=True):
    """Options of the load.

    `orders` is an upper limit. Each driver process writes one history file in `histories`.
    """

    data: str
    histories: str
    run: str
    seed: int
    orders: int
    lines: str | None
    concurrency: int
    workload: str = "retail"
    flows: bool = False
    snapshots: bool = False
    appends: str = APPENDS


class ChaosWorkload:
    """The numbered transactions of a run, followed by `PROBES` more that serve as probes.

    The workload `mixed` alternates between the shop's orders and list appends.
    """

    def __init__(self, options: LoadOptions) -> None:
        self.run = options.run
        self.orders = options.orders + PROBES
        self._flows = options.flows
        self.shop = None
        self.lists = None
        if options.workload != APPEND:
            lines = parse_lines(options.lines)
            self.shop = make_workload(self.run, options.seed, options.orders, lines)
        if options.workload in (APPEND, MIXED):
            kind: type[Appends] = resolve_name(options.appends)
            seed = options.seed
            flows = options.flows
            self.lists = kind(orders=self.orders, run=self.run, seed=seed, flow=flows)
        self._sources = [source for source in (self.shop, self.lists) if source]

    def opening(self) -> SeedDataFeed:
        return SeedDataFeed(self.run, scarce_seed_inputs(self.shop) if self.shop else [])

    def work(self, number: int) -> Work:
        work = self._sources[number % len(self._sources)].work(number)
        is_probe = number >= self.orders - PROBES
        may_wait = self._flows and work.flow in _WAITS and not is_probe
        if may_wait and (number < OPENING_ORDERS or _draw(work.key, "wait") % WAITS_ONE_IN == 0):
            work.input[_WAITS[work.flow][0]] = WAIT_MS
        return work

    def queries(self, numbers: range, draw: random.Random, *, outbox: bool) -> list[Query]:
        """Return queries that read the data changed by the transactions with these numbers."""
        found: list[Query] = []
        order_numbers = draw.choices(numbers, k=SNAPSHOT_ORDERS) if self.shop else ()
        for number in order_numbers:
            order = self.work(number - number % len(self._sources)).input
            lookup = {"order_id": order["order_id"]}
            found += [
                ("inventory", "stock", {"sku": order["lines"][0]["sku"]}),
                ("inventory", "order", lookup),
                ("payment", "balance", {"account": order["customer"]}),
                ("shipping", "shipment", lookup),
                *([("notification", "outbox", lookup)] if outbox else []),
            ]
        if self.lists:
            keys = draw.sample(self.lists.keys_in_use(draw.choice(numbers)), SNAPSHOT_LISTS)
            found += [
                (side, "read", {"keys": [key for at, key in keys if at == side]}) for side in SIDES
            ]
        return found


def _draw(key: str, what: str) -> int:
    return random.Random(f"{key}/{what}").getrandbits(32)


def make_workload(run: str, seed: int, orders: int, lines: LineRange | None) -> ShopWorkload:
    baskets = make_baskets(min(orders, BASKETS), seed, lines)
    return ShopWorkload(baskets, orders=orders + PROBES, run=run)


def scarce_seed_inputs(workload: ShopWorkload) -> list[dict[str, Any]]:
    """Return seed data in which some SKUs are scarce, so that some orders abort."""
    inputs = workload.seed_inputs()
    for seed in inputs:
        for line in seed["stock"]:
            if zlib.crc32(line["sku"].encode()) % SCARCE_ONE_IN == 0:
                line["quantity"] = max(1, line["quantity"] // SCARCE_PART)
    return inputs


class EndlessFeed(Feed):
    """Supplies the regular orders, starting at number `first`, until `draining` is set."""

    def __init__(self, workload: ChaosWorkload, first: int) -> None:
        super().__init__(workload.work, self._until_drained(workload.orders - PROBES))
        self.next = first
        self.draining = False
        self._settled: deque[tuple[int, str, str]] = deque()

    def _until_drained(self, end: int) -> Iterator[int]:
        while self.next < end and not self.draining:
            self.next += 1
            yield self.next - 1

    def settle(self, number: int, answer: Answer, code: str) -> None:
        self._settled.append((number, answer.name, code))

    def take_settled(self) -> list[tuple[int, str, str]]:
        return [self._settled.popleft() for _ in range(len(self._settled))]


class Probes:
    """Reserved orders that measure recovery without waiting for the next regular order."""

    def __init__(self, workload: ChaosWorkload, taken: int, shards: int) -> None:
        self._workload = workload
        self.taken = taken
        self._shards = shards

    def take(self, actor: str) -> Work | None:
        """Return the next probe order that involves the actor, or None if no such order is left."""
        while self.taken < PROBES:
            self.taken += 1
            work = self._workload.work(self._workload.orders - self.taken)
            shard = f"shard-{partition_of_key(work.key) % self._shards}"
            if actor in ("log", "database", shard, *_services_of(work.flow, work.input)):
                return work
        return None


def _services_of(flow: str, data: Any) -> Collection[str]:
    """Return the services without which the transaction cannot commit."""
    if flow in Appends.orders_are:
        return {"database", *(operation["service"] for operation in data["operations"])}
    return NEEDED_BY_ORDERS


class ChaosClient:
    """A driver's `Port` that records every request, and resubmits or cancels some orders."""

    def __init__(self, client: Client, history: HistoryWriter, recoveries: RecoveryTimer) -> None:
        self._client = client
        self._history = history
        self._recoveries = recoveries
        self._recorded = RecordedClient(client, history, Appends.orders_are)
        self._lock = threading.Lock()
        self.counts: Counter[str] = Counter()
        # The monotonic time, key and name of the events that are still to be sent.
        self._events: list[tuple[float, str, str]] = []
        self._submits = count()
        self._delays_s = cycle(EVENT_DELAYS_S)

    def submit(self, flow: str, data: Any, *, key: str) -> Handle:
        handle = self._submit(flow, data, key)
        number = next(self._submits)
        if number % TWICE_ONE_IN == 0:
            self._count("repeated")
            self._submit(flow, data, key)
        if number % CANCELLED_ONE_IN == OPENING_ORDERS - 1:
            self._count("cancelled")
            call = self._history.invoke(key, call=ClientCall.CANCEL)
            self._client.cancel(key=key).add_done_callback(partial(self._history.done, call))
        if flow in _WAITS:
            field, event = _WAITS[flow]
            if field in data:
                self._plan_event(key, event)
        return handle

    def send_due_events(self) -> None:
        due = []
        with self._lock:
            while self._events and self._events[0][0] <= time.monotonic():
                due.append(heapq.heappop(self._events))
        for _, key, event in due:
            self._signal(key, event)

    def take_snapshot(self, queries: list[Query]) -> bool:
        """Take and record a snapshot; return False if a fault prevented it."""
        began_us = time.monotonic_ns() // 1_000
        labelled = {str(number): query for number, query in enumerate(queries)}
        try:
            answers = self._client.snapshot(labelled, timeout_s=SNAPSHOT_S_MAX).answer()
        except RaytxError as error:
            self._count(f"snapshot:{error.code}")
            return False
        found = []
        for label, query in labelled.items():
            answer = answers[label]
            found.append(
                QueryAnswer(*query, None, answer.code)
                if isinstance(answer, Refused)
                else QueryAnswer(*query, answer)
            )
        self._history.snapshot(began_us, answers.position, found)
        return True

    def _plan_event(self, key: str, event: str) -> None:
        delay_s = next(self._delays_s)
        if delay_s == 0:
            self._signal(key, event)
        elif delay_s is not None:
            with self._lock:
                heapq.heappush(self._events, (time.monotonic() + delay_s, key, event))

    def _signal(self, key: str, event: str) -> None:
        number = self._history.invoke(key, call=ClientCall.SIGNAL)
        verdict = {"approved": _draw(key, "verdict") % 4 > 0}
        sent = self._client.signal(event, verdict, key=key, wait_ms=WAIT_MS)
        sent.add_done_callback(partial(self._on_signalled, number))

    def _on_signalled(self, number: int, sent: AnswerHandle[str]) -> None:
        try:
            self._history.ok(number, sent.answer(timeout_s=0))
        except RaytxError as error:
            self._history.raised(number, error)

    def _submit(self, flow: str, data: Any, key: str) -> Handle:
        began_ns = time.monotonic_ns()
        handle = self._recorded.submit(flow, data, key=key)
        handle.add_done_callback(partial(self._on_outcome, began_ns, _services_of(flow, data)))
        return handle

    def _on_outcome(self, began_ns: int, services: Collection[str], handle: Handle) -> None:
        # A refusal or a closed client is no evidence that the deployment has recovered.
        with suppress(RaytxError):
            committed = handle.outcome(timeout_s=0).committed
            self._recoveries.see(
                handle.key, began_ns, time.monotonic_ns(), committed=committed, services=services
            )

    def _count(self, what: str) -> None:
        with self._lock:
            self.counts[what] += 1
