"""An open loop, in which transactions arrive on schedule no matter how slow the outcomes are.

A closed loop slows down with the system that it measures. An open loop avoids this coordinated
omission by counting latency from the intended arrival, which includes any time that a transaction
waits in this program. Refused transactions are not retried.
"""

import time
from array import array
from collections import deque
from collections.abc import Sequence
from dataclasses import dataclass, replace
from functools import partial

from raytx.errors import DefiniteError, ErrorCode, IndefiniteError
from raytx.loadgen.clients.arrivals import Schedule
from raytx.loadgen.clients.loop import TICK_S, Loop, Pending
from raytx.loadgen.clients.measurements import NS, Second, Tally
from raytx.loadgen.workloads.workload import Answer, Work

# Transactions due within this interval are submitted together, because a wake-up costs more than a
# submit.
PACE_S = 0.002


@dataclass(eq=False)
class OpenLoop(Loop):
    """Runs its `phases` back to back, and stops early if the feed runs out."""

    phases: Sequence[Schedule]

    def __post_init__(self) -> None:
        super().__post_init__()
        # Submit delays that have not been added to the tally yet.
        self._late_us = array("q")
        # Time from the intended arrival to each refusal.
        self.refused_us = array("q")
        # The client's thread appends answers to this queue, and the thread that called `run`
        # consumes them.
        self._answers: deque[tuple[int, int, Pending]] = deque()

    @property
    def seconds(self) -> list[Second]:
        tally = self.tally
        return [tally.seconds[number] for number in range(max(tally.seconds, default=-1) + 1)]

    def run(self) -> Tally:
        self._begin(replace(self.times, duration_s=sum(phase.duration_s for phase in self.phases)))
        begin_ns = self.begin_ns
        for arrivals in self.phases:
            if not self._phase(arrivals, begin_ns):
                break
            begin_ns += int(arrivals.duration_s * NS)
        while self._flights:
            self._wake.wait(PACE_S * 10)
            self._wake.clear()
            self._handle_events()
        self._record_lateness()
        return self._finish(self._stop_ns)

    def _phase(self, arrivals: Schedule, begin_ns: int) -> bool:
        """Place the arrivals of one phase; return whether the feed may have more transactions."""
        now_ns = time.perf_counter_ns()
        for offset_ns in arrivals.offsets():
            next_ns = begin_ns + offset_ns
            while next_ns > now_ns:
                self._handle_events()
                if self._interrupted_ns is not None:
                    return False
                time.sleep(min(TICK_S, max(PACE_S, (next_ns - time.perf_counter_ns()) / NS)))
                now_ns = time.perf_counter_ns()
            work = self.feed.take()
            if work is None:
                self._stop_ns = min(self._stop_ns, next_ns)
                return False
            self._place(work, next_ns)
        return True

    def _place(self, work: Work, intended_ns: int) -> None:
        self._second(intended_ns).offered += 1
        self._start(work, intended_ns)
        if intended_ns >= self._warm_ns:
            self._late_us.append((time.perf_counter_ns() - intended_ns) // 1_000)
        try:
            handle = self.port.submit(work.flow, work.input, key=work.key)
        except (DefiniteError, IndefiniteError) as error:
            self._fail(work.number, error, time.perf_counter_ns())
        else:
            handle.add_done_callback(partial(self._on_done, work.number))

    def _on_done(self, number: int, handle: Pending) -> None:
        self._answers.append((number, time.perf_counter_ns(), handle))
        self._wake.set()

    def _handle_events(self) -> None:
        while self._answers:
            number, ended_ns, handle = self._answers.popleft()
            try:
                outcome = handle.outcome(timeout_s=0)
            except (DefiniteError, IndefiniteError) as error:
                self._fail(number, error, ended_ns)
            else:
                answer = Answer.COMMITTED if outcome.committed else self._aborted(outcome)
                self._settle(number, answer, outcome.code, ended_ns)
        if self._tick():
            now_ns = time.perf_counter_ns()
            for number in self._overdue(now_ns):
                self._settle(number, Answer.UNKNOWN, ErrorCode.PENDING, now_ns)
            self._record_lateness()
            self._report()

    def _fail(self, number: int, error: DefiniteError | IndefiniteError, ended_ns: int) -> None:
        answer = Answer.REJECTED if isinstance(error, DefiniteError) else Answer.UNKNOWN
        self._settle(number, answer, error.code, ended_ns)

    def _settle(self, number: int, answer: Answer, code: str, ended_ns: int) -> None:
        flight = self._record(number, answer, code, ended_ns)
        if flight is None:
            return
        self._second(flight.began_ns).became[answer] += 1
        if answer is Answer.REJECTED:
            self.refused_us.append((ended_ns - flight.began_ns) // 1_000)
        elif answer is not Answer.UNKNOWN and self.watch is not None:
            self.watch(flight.key, flight.began_ns, ended_ns)
        self.feed.settle(number, answer, code)

    def _record_lateness(self) -> None:
        self.tally.record_lateness(self._late_us)
        del self._late_us[:]

    def _second(self, at_ns: int) -> Second:
        return self.tally.seconds[self._second_at(at_ns)]
