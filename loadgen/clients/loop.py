"""The base of closed and open loops: tracks transactions in flight and records their outcomes."""

import threading
import time
from array import array
from collections import defaultdict
from collections.abc import Callable
from dataclasses import KW_ONLY, dataclass
from typing import Any, Final, NamedTuple, Protocol

from raytx.admin.health.abort_kinds import AbortKind, abort_kind
from raytx.client.handle import Outcome
from raytx.errors import ErrorCode
from raytx.loadgen.clients.ended_orders import EndedOrder
from raytx.loadgen.clients.measurements import AT_ONCE, NS, Progress, Tally, Times, Watch
from raytx.loadgen.workloads.workload import PLACE_ORDER, Answer, Feed, Work

# The interval between progress reports and between checks for overdue transactions.
TICK_S: Final = 0.5
_TICK_NS: Final = int(TICK_S * NS)
NEVER_NS: Final = 1 << 62
# After an interrupt, the transactions in flight get this long to end.
GRACE_NS: Final = 2 * NS


class Pending(Protocol):
    def outcome(self, timeout_s: float | None = None) -> Outcome:
        """Return the outcome, or raise the client's error."""

    def add_done_callback(self, callback: Callable[[Any], None]) -> None:
        """Call `callback(self)` when the outcome arrives, or immediately if it already has."""


class Port(Protocol):
    def submit(self, flow: str, data: Any, *, key: str) -> Pending:
        """Submit a transaction without waiting for its outcome."""


class Flight(NamedTuple):
    flow: str
    key: str
    began_ns: int


@dataclass(eq=False)
class Loop:
    """Places the transactions of one feed through one client; times are `time.perf_counter_ns`.

    A transaction counts as unknown after `patience_s` without an outcome. Latencies are recorded
    only for the flows in `orders_are`. A subclass that records outcomes on the client's thread must
    hold the lock while doing so. All other methods are called only from the thread that runs the
    loop.

    If `ended` is given, each order is appended to it. The loop ends early once `is_interrupted`
    returns true.
    """

    port: Port
    feed: Feed
    _: KW_ONLY
    patience_s: float
    times: Times = AT_ONCE
    orders_are: frozenset[str] = frozenset({PLACE_ORDER})
    watch: Watch | None = None
    progress: Progress | None = None
    ended: list[EndedOrder] | None = None
    is_interrupted: Callable[[], bool] | None = None

    def __post_init__(self) -> None:
        self.tally = Tally(self.orders_are)
        self.begin_ns = 0
        self._warm_ns = 0
        self._stop_ns = 0
        self._ended_ns = 0
        self._ticks = 0
        self._interrupted_ns: int | None = None
        # The services that caused the aborts that have not been recorded yet, by key.
        self._blamed: dict[str, str] = {}
        self._flights: dict[int, Flight] = {}
        self._lock = threading.Lock()
        self._wake = threading.Event()
        # Latencies that have not been added to the tally yet. The key is the second, and whether
        # the order began after the warm-up.
        self._latencies_us = defaultdict[tuple[int, bool], "array[int]"](lambda: array("q"))

    def abandon(self) -> Tally:
        """Return the tally of a loop that has raised. The transactions in flight are unknown."""
        # The progress callback may have been the cause.
        self.progress = None
        now_ns = time.perf_counter_ns()
        with self._lock:
            for number in list(self._flights):
                self._record(number, Answer.UNKNOWN, ErrorCode.PENDING, now_ns)
        return self._finish(min(self._stop_ns, now_ns))

    def _begin(self, times: Times) -> None:
        now_ns = time.perf_counter_ns()
        self.begin_ns = self._ended_ns = now_ns if times.begin_ns is None else times.begin_ns
        self._warm_ns = self.begin_ns + int(times.warm_up_s * NS)
        self._stop_ns = (
            NEVER_NS if times.duration_s is None else self.begin_ns + int(times.duration_s * NS)
        )
        time.sleep(max(0, self.begin_ns - now_ns) / NS)

    def _start(self, work: Work, at_ns: int) -> None:
        self._flights[work.number] = Flight(work.flow, work.key, at_ns)

    def _aborted(self, outcome: Outcome) -> Answer:
        if self.ended is not None:
            self._blamed[outcome.key] = outcome.service
        if abort_kind(outcome.code, outcome.message) is AbortKind.BUG:
            with self._lock:
                self.tally.add_bug(outcome.code, outcome.message)
        return Answer.ABORTED

    def _record(self, number: int, answer: Answer, code: str, ended_ns: int) -> Flight | None:
        """Record an outcome; return None if the transaction was already settled or timed out."""
        flight = self._flights.pop(number, None)
        if flight is None:
            return None
        tally = self.tally
        second = self._second_at(ended_ns)
        tally.by_flow[flight.flow].add(answer, code)
        tally.seconds[second].outcomes[answer] += 1
        self._ended_ns = max(self._ended_ns, ended_ns)
        if flight.flow in tally.orders_are and answer is not Answer.REJECTED:
            warm = flight.began_ns >= self._warm_ns
            self._latencies_us[second, warm].append((ended_ns - flight.began_ns) // 1_000)
            if answer is Answer.UNKNOWN:
                # Record the time waited so far as the latency, because omitting this order would
                # make every percentile too low.
                if warm:
                    tally.censored += 1
            elif self._warm_ns <= ended_ns <= self._stop_ns:
                tally.ended_in_window += 1
                if answer is Answer.COMMITTED:
                    tally.committed_in_window += 1
        if self.ended is not None and flight.flow in tally.orders_are:
            began_s = (flight.began_ns - self.begin_ns) / NS
            ended_s = (ended_ns - self.begin_ns) / NS
            service = self._blamed.pop(flight.key, "")
            self.ended.append(
                EndedOrder(flight.key, flight.flow, began_s, ended_s, answer, str(code), service)
            )
        return flight

    def _second_at(self, at_ns: int) -> int:
        return max(0, at_ns - self.begin_ns) // NS

    def _tick(self) -> bool:
        before = self._ticks
        self._ticks = (time.perf_counter_ns() - self.begin_ns) // _TICK_NS
        if self._ticks > before:
            self._notice_interrupt()
        return self._ticks > before

    def _notice_interrupt(self) -> None:
        if self._interrupted_ns is None and self.is_interrupted and self.is_interrupted():
            self._interrupted_ns = time.perf_counter_ns()
            self._stop_ns = min(self._stop_ns, self._interrupted_ns)

    def _overdue(self, now_ns: int) -> list[int]:
        oldest_ns = now_ns - int(self.patience_s * NS)
        if self._interrupted_ns is not None and now_ns > self._interrupted_ns + GRACE_NS:
            oldest_ns = now_ns
        with self._lock:
            return [
                number for number, flight in self._flights.items() if flight.began_ns < oldest_ns
            ]

    def _report(self) -> None:
        # A tick exactly on a second boundary belongs to the second that is ending.
        second = self._second_at(time.perf_counter_ns() - NS // 20)
        with self._lock:
            measured = dict(self._latencies_us)
            self._latencies_us.clear()
            in_flight = self.tally.seconds[second].in_flight = len(self._flights)
            shown = self.tally.for_progress()
        # Updating histograms is slow, so do it without blocking the client's thread.
        for (number, warm), latencies_us in measured.items():
            self.tally.record(latencies_us, number, warm=warm)
        if self.progress is not None:
            self.progress(shown, in_flight)

    def _finish(self, window_end_ns: int) -> Tally:
        self._report()
        self.tally.wall_s = (self._ended_ns - self.begin_ns) / NS
        self.tally.window_s = max(0, window_end_ns - self._warm_ns) / NS
        return self.tally
