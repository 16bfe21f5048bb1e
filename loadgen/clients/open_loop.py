"""An open loop: transactions arrive at their own times, however slow the outcomes are.

A closed loop slows down with the system that it measures. Here latency counts from the intended
arrival, so the time that a transaction waits in this program is included (no coordinated omission),
and refused transactions are not retried.
"""

import threading
import time
from array import array
from collections import deque
from collections.abc import Sequence
from dataclasses import replace
from functools import partial

from raytx.loadgen.clients.arrivals import Schedule
from raytx.loadgen.clients.closed_loop import Pending, Port
from raytx.loadgen.clients.measurements import (
    AT_ONCE,
    NS,
    TICK_S,
    Progress,
    Recorder,
    Second,
    Tally,
    Times,
    Watch,
)
from raytx.loadgen.workloads.workload import PLACE_ORDER, Answer, Feed, Work
from raytx.orchestrator.errors import DefiniteError, ErrorCode, IndefiniteError

# Transactions due within this time leave together: a wake-up costs more than a submit
PACE_S = 0.002


class OpenLoop:
    """Places the transactions of one feed through one client at given arrival times.

    The phases follow each other without a pause and determine the duration; the run ends early if
    the feed does. The other arguments are those of `Driver`.
    """

    def __init__(
        self,
        port: Port,
        feed: Feed,
        phases: Sequence[Schedule],
        *,
        patience_s: float,
        times: Times = AT_ONCE,
        orders_are: frozenset[str] = frozenset({PLACE_ORDER}),
        watch: Watch | None = None,
        progress: Progress | None = None,
    ) -> None:
        self._port, self._feed, self._phases, self._watch = port, feed, phases, watch
        self._times = replace(times, duration_s=sum(phase.duration_s for phase in phases))
        self._recorder = Recorder(orders_are, patience_s, progress)
        # Lateness that is not in the tally yet
        self._late_us = array("q")
        # Time from the intended arrival to each refusal
        self.refused_us = array("q")
        # The client's thread appends, and the thread that called `run` takes
        self._answers: deque[tuple[int, int, Pending]] = deque()
        self._answered = threading.Event()

    @property
    def begin_ns(self) -> int:
        return self._recorder.begin_ns

    @property
    def seconds(self) -> list[Second]:
        tally = self._recorder.tally
        return [tally.second(number) for number in range(max(tally.seconds, default=-1) + 1)]

    def run(self) -> Tally:
        self._recorder.begin(self._times)
        begin_ns = self.begin_ns
        for arrivals in self._phases:
            if not self._phase(arrivals, begin_ns):
                break
            begin_ns += int(arrivals.duration_s * NS)
        while self._recorder.flights:
            self._answered.wait(PACE_S * 10)
            self._answered.clear()
            self._handle_events()
        self._record_lateness()
        return self._recorder.finish(self._recorder.stop_ns)

    def _phase(self, arrivals: Schedule, begin_ns: int) -> bool:
        """Place the arrivals of one phase; return whether the feed may have more."""
        now_ns = time.perf_counter_ns()
        for offset_ns in arrivals.offsets():
            next_ns = begin_ns + offset_ns
            while next_ns > now_ns:
                self._handle_events()
                time.sleep(min(TICK_S, max(PACE_S, (next_ns - time.perf_counter_ns()) / NS)))
                now_ns = time.perf_counter_ns()
            work = self._feed.take()
            if work is None:
                self._recorder.stop_ns = min(self._recorder.stop_ns, next_ns)
                return False
            self._place(work, next_ns)
        return True

    def _place(self, work: Work, intended_ns: int) -> None:
        self._second(intended_ns).offered += 1
        self._recorder.start(work, intended_ns)
        if intended_ns >= self._recorder.warm_ns:
            self._late_us.append((time.perf_counter_ns() - intended_ns) // 1_000)
        try:
            handle = self._port.submit(work.saga, work.input, key=work.key)
        except (DefiniteError, IndefiniteError) as error:
            self._fail(work.number, error, time.perf_counter_ns())
        else:
            handle.add_done_callback(partial(self._on_done, work.number))

    def _on_done(self, number: int, handle: Pending) -> None:
        self._answers.append((number, time.perf_counter_ns(), handle))
        self._answered.set()

    def _handle_events(self) -> None:
        while self._answers:
            number, ended_ns, handle = self._answers.popleft()
            try:
                outcome = handle.outcome(timeout_s=0)
            except (DefiniteError, IndefiniteError) as error:
                self._fail(number, error, ended_ns)
            else:
                answer = Answer.COMMITTED if outcome.committed else Answer.ABORTED
                self._settle(number, answer, outcome.code, ended_ns)
        if self._recorder.tick():
            now_ns = time.perf_counter_ns()
            for number in self._recorder.overdue(now_ns):
                self._settle(number, Answer.UNKNOWN, ErrorCode.PENDING, now_ns)
            self._record_lateness()
            self._recorder.report()

    def _fail(self, number: int, error: DefiniteError | IndefiniteError, ended_ns: int) -> None:
        answer = Answer.REJECTED if isinstance(error, DefiniteError) else Answer.UNKNOWN
        self._settle(number, answer, error.code, ended_ns)

    def _settle(self, number: int, answer: Answer, code: str, ended_ns: int) -> None:
        flight = self._recorder.settle(number, answer, code, ended_ns)
        if flight is None:
            return
        self._second(flight.began_ns).became[answer] += 1
        if answer is Answer.REJECTED:
            self.refused_us.append((ended_ns - flight.began_ns) // 1_000)
        elif answer is not Answer.UNKNOWN and self._watch is not None:
            self._watch(flight.key, flight.began_ns, ended_ns)
        self._feed.settle(number, answer, code)

    def _record_lateness(self) -> None:
        self._recorder.tally.record_lateness(self._late_us)
        del self._late_us[:]

    def _second(self, at_ns: int) -> Second:
        return self._recorder.tally.second(self._recorder.second_at(at_ns))
