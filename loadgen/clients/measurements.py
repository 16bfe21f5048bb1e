"""A driver's measurements: outcomes by flow and code, and latencies, in total and per second."""

from __future__ import annotations

from array import array
from collections import Counter, defaultdict
from collections.abc import Callable, Iterable
from dataclasses import dataclass, field, replace
from typing import Any, Final

from hdrh.histogram import HdrHistogram

from raytx.loadgen.workloads.workload import PLACE_ORDER, Answer

NS: Final = 1_000_000_000
LATENCY_US_MAX: Final = 3_600_000_000
LATENCY_DIGITS: Final = 3
PERCENTILES: Final = {"p50": 50.0, "p90": 90.0, "p99": 99.0, "p999": 99.9}
# A latency that is rounded to this many bits stays in the same bucket of a three-digit histogram,
# so the rounding loses no precision.
_FINE_BITS: Final = 11
# Per-second latencies are rounded to this many bits, which loses less than 1/128, or under 1 %.
_COARSE_BITS: Final = 8


@dataclass(slots=True)
class RunCounts:
    """The outcome counts of one kind of transaction, including the codes of the failures."""

    outcomes: Counter[Answer] = field(default_factory=Counter)
    aborted_by_code: Counter[str] = field(default_factory=Counter)
    rejected_by_code: Counter[str] = field(default_factory=Counter)

    def add(self, answer: Answer, code: str, times: int = 1) -> None:
        """Count an outcome, or undo the count with `times=-1`."""
        self.outcomes[answer] += times
        if answer is Answer.ABORTED:
            self.aborted_by_code[code] += times
        elif answer is Answer.REJECTED:
            self.rejected_by_code[code] += times

    @property
    def committed(self) -> int:
        return self.outcomes[Answer.COMMITTED]

    @property
    def decided(self) -> int:
        return self.committed + self.outcomes[Answer.ABORTED]

    def take(self, other: RunCounts) -> None:
        self.outcomes.update(other.outcomes)
        self.aborted_by_code.update(other.aborted_by_code)
        self.rejected_by_code.update(other.rejected_by_code)


@dataclass(slots=True)
class Second:
    """One second of a run; outcomes count in the second in which they arrived.

    Attributes:
        latencies_us: the number of orders by latency, rounded down by less than 1 %.
        in_flight: the number of transactions in flight at the end of the second.
        offered: in an open loop, the number of transactions that were due in this second.
        became: the eventual outcomes of the offered transactions.
    """

    outcomes: Counter[Answer] = field(default_factory=Counter)
    latencies_us: Counter[int] = field(default_factory=Counter)
    in_flight: int = 0
    offered: int = 0
    became: Counter[Answer] = field(default_factory=Counter)

    def percentile_ms(self, percent: float) -> float | None:
        """Return a percentile of the second's latencies in ms, unless there were none."""
        return _percentile_ms(self.latencies_us, percent) if self.latencies_us else None


@dataclass
class Tally:
    """The counts of a run; `by_flow` and `seconds` include the warm-up.

    Attributes:
        latencies: the µs from the submit (or intended arrival) to the outcome, for orders that
            began after the warm-up.
        censored: how many latencies are only lower bounds, because the outcome never came and the
            time waited was recorded instead.
        lateness_us: the measured submits of an open loop, counted by their delay.
        wall_s: the time from the first submit until the last order ended or was given up.
        window_s: the time from the end of the warm-up to the end of the duration or of `wall_s`.
        ended_in_window: the number of orders that ended during `window_s`.
        committed_in_window: the number of those orders that committed.
        repeats: the number of submits that were retried after an unknown outcome or an overload.
        bugs: the number of transactions that bugs in the app have aborted or parked, by code.
        bug_messages: an example for each of those codes.
    """

    orders_are: frozenset[str] = frozenset({PLACE_ORDER})
    by_flow: defaultdict[str, RunCounts] = field(default_factory=lambda: defaultdict(RunCounts))
    latencies: HdrHistogram = field(
        default_factory=lambda: HdrHistogram(1, LATENCY_US_MAX, LATENCY_DIGITS)
    )
    seconds: defaultdict[int, Second] = field(default_factory=lambda: defaultdict(Second))
    wall_s: float = 0.0
    window_s: float = 0.0
    ended_in_window: int = 0
    committed_in_window: int = 0
    repeats: int = 0
    censored: int = 0
    lateness_us: Counter[int] = field(default_factory=Counter)
    bugs: Counter[str] = field(default_factory=Counter)
    bug_messages: dict[str, str] = field(default_factory=dict)

    @property
    def orders(self) -> RunCounts:
        found = RunCounts()
        for flow in self.orders_are & self.by_flow.keys():
            found.take(self.by_flow[flow])
        return found

    @property
    def orders_per_s(self) -> float:
        return self.ended_in_window / self.window_s if self.window_s > 0 else 0.0

    @property
    def committed_per_s(self) -> float:
        return self.committed_in_window / self.window_s if self.window_s > 0 else 0.0

    def record(self, latencies_us: array[int], second: int, *, warm: bool) -> None:
        """Record latencies in the given second and, if `warm` is true, in the totals."""
        shown = self.seconds[second].latencies_us
        for latency_us, times in Counter(
            [_rounded(value, _FINE_BITS) for value in latencies_us]
        ).items():
            shown[_rounded(latency_us, _COARSE_BITS)] += times
            if warm:
                self.latencies.record_value(latency_us, times)

    def add_bug(self, code: str, message: str) -> None:
        self.bugs[code] += 1
        self.bug_messages.setdefault(code, message)

    def record_lateness(self, late_us: array[int]) -> None:
        self.lateness_us.update([_rounded(value, _FINE_BITS) for value in late_us])

    def latency_ms(self) -> dict[str, float]:
        """Return the latency percentiles, which are zero if nothing was measured."""
        at = self.latencies.get_value_at_percentile
        return {name: at(percent) / 1_000 for name, percent in PERCENTILES.items()}

    def lateness_ms(self) -> dict[str, float]:
        """Return how late an open loop submitted its orders. Empty for a closed loop."""
        late_us = self.lateness_us
        found = {"p99": _percentile_ms(late_us, 99), "max": _percentile_ms(late_us, 100)}
        return found if late_us else {}

    def for_progress(self) -> Tally:
        """Return a copy of the counts and the last two seconds.

        The client's thread keeps changing the original.
        """
        shown = Tally(self.orders_are, repeats=self.repeats)
        for flow, counts in self.by_flow.items():
            shown.by_flow[flow].take(counts)
        last = max(self.seconds, default=0)
        for number in (last - 1, last):
            if second := self.seconds.get(number):
                shown.seconds[number] = replace(second, outcomes=second.outcomes.copy())
        return shown

    def take(self, other: Tally) -> None:
        self.orders_are |= other.orders_are
        for flow, counts in other.by_flow.items():
            self.by_flow[flow].take(counts)
        self.latencies.add(other.latencies)
        for number, second in other.seconds.items():
            mine = self.seconds[number]
            mine.outcomes.update(second.outcomes)
            mine.latencies_us.update(second.latencies_us)
            mine.in_flight += second.in_flight
            mine.offered += second.offered
            mine.became.update(second.became)
        self.wall_s = max(self.wall_s, other.wall_s)
        self.window_s = max(self.window_s, other.window_s)
        self.ended_in_window += other.ended_in_window
        self.committed_in_window += other.committed_in_window
        self.repeats += other.repeats
        self.censored += other.censored
        self.lateness_us.update(other.lateness_us)
        self.bugs.update(other.bugs)
        self.bug_messages |= other.bug_messages

    def __getstate__(self) -> dict[str, Any]:
        # Encode the histogram, because it cannot be pickled and driver processes send their tallies
        # through a pipe.
        return vars(self) | {"latencies": self.latencies.encode()}

    def __setstate__(self, state: dict[str, Any]) -> None:
        vars(self).update(state, latencies=HdrHistogram.decode(state["latencies"]))


# This callback gets each outcome's key and its start and end times from `time.perf_counter_ns`.
Watch = Callable[[str, int, int], None]
# This callback gets `Tally.for_progress` and the number of transactions in flight at every tick.
Progress = Callable[[Tally, int], None]


@dataclass(frozen=True, slots=True)
class Times:
    """The start of a run (`time.perf_counter_ns`, or None for now) and its measured period.

    Transactions of the warm-up are placed and audited, but not measured. `duration_s` includes the
    warm-up. If no duration is set, the run lasts until the feed ends.
    """

    warm_up_s: float = 0.0
    duration_s: float | None = None
    begin_ns: int | None = None


AT_ONCE: Final = Times()


def sum_tallies(tallies: Iterable[Tally]) -> Tally:
    whole = Tally(frozenset())
    for tally in tallies:
        whole.take(tally)
    return whole


def _percentile_ms(values_us: Counter[int], percent: float) -> float:
    wanted = values_us.total() * percent / 100
    seen = 0
    for value_us in sorted(values_us):
        seen += values_us[value_us]
        if seen >= wanted:
            return value_us / 1_000
    return 0.0


def _rounded(value: int, bits: int) -> int:
    """Clamp the value between 1 and `LATENCY_US_MAX`, and keep its `bits` highest bits."""
    shift = value.bit_length() - bits
    if shift <= 0:
        return max(value, 1)
    return min(value, LATENCY_US_MAX) >> shift << shift
