"""A closed loop, which keeps a fixed number of transactions in flight.

There is no task per transaction. Outcomes arrive on the client's own thread, and that thread also
submits the next transactions. The thread that called `run` only handles retries, progress and
timeouts.
"""

import heapq
import time
from dataclasses import dataclass
from functools import partial

from raytx.errors import DefiniteError, ErrorCode, IndefiniteError, RefusedForNowError
from raytx.loadgen.clients.loop import TICK_S, Flight, Loop, Pending
from raytx.loadgen.clients.measurements import NS, Tally
from raytx.loadgen.workloads.workload import Answer, Work

RETRY_S_MIN = 0.05
RETRY_S_MAX = 2.0


@dataclass(eq=False, kw_only=True)
class Driver(Loop):
    """Keeps `concurrency` transactions in flight; `watch` is called on the client's thread."""

    concurrency: int

    def __post_init__(self) -> None:
        super().__post_init__()
        # The number of retries so far for each transaction in flight.
        self._retries: dict[int, int] = {}
        self._due: list[tuple[float, int]] = []
        self._pumping = False
        self._over = False
        self._feed_ended = False
        self._failure: BaseException | None = None

    def run(self) -> Tally:
        """Run until the feed is exhausted or raises an error, or the duration has passed."""
        self._begin(self.times)
        try:
            self._pump()
            while not self._over:
                self._wake.wait(self._pause_s())
                self._wake.clear()
                self._handle_events()
        finally:
            # Stop late outcomes from starting new transactions, even if the run was interrupted.
            self._over = True
        # Time spent waiting for transactions that hang is part of the measured time.
        end_ns = min(self._ended_ns, self._stop_ns) if self._feed_ended else self._stop_ns
        tally = self._finish(end_ns)
        if self._failure is not None:
            raise self._failure
        return tally

    def _handle_events(self) -> None:
        self._retry_due()
        # Retries also wake this thread, so a tick may not be due yet.
        if self._tick():
            self._give_up_overdue()
            self._report()

    def _pump(self) -> None:
        """Submit until enough transactions are in flight.

        Only one call of this method submits at a time, because a client that answers immediately
        would otherwise cause recursion.
        """
        with self._lock:
            if self._pumping:
                return
            self._pumping = True
        while (work := self._next()) is not None:
            self._submit(work)

    def _next(self) -> Work | None:
        with self._lock:
            work = None
            now_ns = time.perf_counter_ns()
            has_room = len(self._flights) < self.concurrency
            if has_room and not self._over and now_ns < self._stop_ns:
                try:
                    work = self.feed.take()
                    self._feed_ended = work is None
                except BaseException as error:  # noqa: BLE001 - `run` raises it
                    self._fail(error)
            if work is None:
                self._pumping = False
                if not self._flights:
                    self._end()
            else:
                self._start(work, now_ns)
            return work

    def _submit(self, work: Work) -> None:
        try:
            handle = self.port.submit(work.flow, work.input, key=work.key)
            handle.add_done_callback(partial(self._on_done, work.number))
        except (RefusedForNowError, IndefiniteError) as error:
            self._retry_later(work.number, error)
        except DefiniteError as error:
            self._settle(work.number, Answer.REJECTED, error.code, time.perf_counter_ns())
        except BaseException as error:  # noqa: BLE001 - `run` raises it
            self._fail(error)

    def _on_done(self, number: int, handle: Pending) -> None:
        ended_ns = time.perf_counter_ns()
        try:
            outcome = handle.outcome(timeout_s=0)
        except (RefusedForNowError, IndefiniteError) as error:
            self._retry_later(number, error)
            return
        except DefiniteError as error:
            flight = self._settle(number, Answer.REJECTED, error.code, ended_ns)
        else:
            answer = Answer.COMMITTED if outcome.committed else self._aborted(outcome)
            flight = self._settle(number, answer, outcome.code, ended_ns)
        if self.watch is not None and flight is not None:
            self.watch(flight.key, flight.began_ns, ended_ns)
        self._pump()

    def _settle(self, number: int, answer: Answer, code: str, ended_ns: int) -> Flight | None:
        with self._lock:
            flight = self._record(number, answer, code, ended_ns)
            if flight is None:
                return None
            self._retries.pop(number, None)
            try:
                self.feed.settle(number, answer, code)
            except BaseException as error:  # noqa: BLE001 - `run` raises it
                self._fail(error)
            return flight

    def _retry_later(self, number: int, error: RefusedForNowError | IndefiniteError) -> None:
        asked_s = error.retry_after_ms / 1000 if isinstance(error, RefusedForNowError) else 0.0
        with self._lock:
            if number not in self._flights:
                return
            retries = self._retries.get(number, 0)
            self._retries[number] = retries + 1
            backoff_s = min(RETRY_S_MIN * 2 ** min(retries, 10), RETRY_S_MAX)
            self.tally.repeats += 1
            heapq.heappush(self._due, (time.monotonic() + max(asked_s, backoff_s), number))
            # The retry thread is already waiting for the earliest retry, so wake the thread only if
            # this retry is due sooner.
            _, first_due = self._due[0]
            if first_due == number:
                self._wake.set()

    def _retry_due(self) -> None:
        while True:
            with self._lock:
                if not self._due or self._due[0][0] > time.monotonic() or self._over:
                    return
                _, number = heapq.heappop(self._due)
                work = self.feed.work(number) if number in self._flights else None
            if work is not None:
                self._submit(work)
                self._pump()

    def _give_up_overdue(self) -> None:
        now_ns = time.perf_counter_ns()
        overdue = self._overdue(now_ns)
        for number in overdue:
            self._settle(number, Answer.UNKNOWN, ErrorCode.PENDING, now_ns)
        if overdue:
            self._pump()

    def _pause_s(self) -> float:
        tick_s = TICK_S - (time.perf_counter_ns() - self.begin_ns) / NS % TICK_S
        with self._lock:
            due_s = self._due[0][0] - time.monotonic() if self._due else tick_s
        return min(tick_s, max(0.0, due_s))

    def _fail(self, error: BaseException) -> None:
        self._failure = error
        self._end()

    def _end(self) -> None:
        self._over = True
        self._wake.set()
