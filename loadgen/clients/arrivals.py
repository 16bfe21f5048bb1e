"""Arrival times of an open loop, either random with a mean rate or recorded in a file."""

from __future__ import annotations

import random
from array import array
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, replace
from itertools import islice
from pathlib import Path
from typing import Final

from raytx.errors import invalid_input
from raytx.loadgen.clients.arrival_file import Recorded, read_recorded
from raytx.tables.cells import NS
from raytx.tables.table import READ_ERRORS, TableError, TableFormat

RATE_MAX: Final = 1_000_000
# The upper limit for any duration.
SECONDS_MAX: Final = 86_400
ARRIVALS_MAX: Final = 50_000_000
_SEED_STEP: Final = 1_000_003


@dataclass(frozen=True, slots=True)
class Arrivals:
    """Poisson arrivals at a mean rate."""

    rate_per_s: float
    duration_s: float
    seed: int = 1
    notes: Sequence[str] = ()

    def __post_init__(self) -> None:
        if not (0 < self.rate_per_s <= RATE_MAX and 0 < self.duration_s <= SECONDS_MAX):
            raise invalid_input(
                f"--rate must be above 0 and at most {RATE_MAX:,} a second, and --duration plus "
                f"--warm-up must be above 0 and at most {SECONDS_MAX:,} s; got {self.rate_per_s} "
                f"and {self.duration_s}"
            )

    @property
    def expected(self) -> int:
        """Return an upper bound of the arrivals: the mean plus six standard deviations."""
        mean = self.rate_per_s * self.duration_s
        return int(mean + 6 * mean**0.5) + 1

    def offsets(self) -> Iterator[int]:
        """Yield increasing arrival offsets in ns. Every call yields the same sequence."""
        draw = random.Random(self.seed)
        rate_per_s = self.rate_per_s
        end_ns = int(self.duration_s * NS)
        at_ns = int(draw.expovariate(rate_per_s) * NS)
        while at_ns <= end_ns:
            yield at_ns
            at_ns += int(draw.expovariate(rate_per_s) * NS)

    def share(self, index: int, of: int) -> Arrivals:
        """Return one process's share of the arrivals.

        The shares add up correctly, because a sum of Poisson processes is a Poisson process with
        the combined rate.
        """
        if of == 1:
            return self
        return Arrivals(self.rate_per_s / of, self.duration_s, self.seed + _SEED_STEP * (index + 1))


@dataclass(frozen=True, slots=True)
class ArrivalTrace:
    """Recorded arrivals that span `span_ns` and are played back over `duration_s`.

    Attributes:
        times: how often each arrival is played. The fractional part is the probability of one more
            repetition.
        counts: the number of arrivals in each row's interval. They are spread uniformly at random
            over the interval.
        single: whether each row is one arrival at exactly the row's time.
        of: the number of processes that share the arrivals by taking turns.
        index: the first arrival that this process takes.
    """

    starts_ns: array[int]
    counts: array[int]
    single: bool
    span_ns: int
    duration_s: float
    times: float = 1.0
    seed: int = 1
    index: int = 0
    of: int = 1
    notes: Sequence[str] = ()

    @property
    def rate_per_s(self) -> float:
        return sum(self.counts) * self.times / self.of / self.duration_s

    @property
    def expected(self) -> int:
        """Return the number of arrivals, plus six standard deviations if that number is random."""
        return int(sum(self.counts) * self.times / self.of + 3 * len(self.counts) ** 0.5) + 1

    def offsets(self) -> Iterator[int]:
        return islice(self._all(), self.index, None, self.of)

    def share(self, index: int, of: int) -> ArrivalTrace:
        return replace(self, index=index, of=of)

    def _all(self) -> Iterator[int]:
        draw = random.Random(self.seed)
        scale = self.duration_s * NS / self.span_ns
        ends_ns = [*self.starts_ns[1:], self.span_ns]
        for start_ns, end_ns, count in zip(self.starts_ns, ends_ns, self.counts, strict=True):
            whole, part = divmod(count * self.times, 1)
            number = int(whole) + 1 if draw.random() < part else int(whole)
            exact = [start_ns] if self.single and number else []
            drawn = [
                start_ns + draw.random() * (end_ns - start_ns) for _ in range(number - len(exact))
            ]
            for at_ns in sorted(exact + drawn):
                yield int(at_ns * scale)


Schedule = Arrivals | ArrivalTrace


def read_arrivals(
    path: Path,
    *,
    rate_per_s: float | None = None,
    duration_s: float | None = None,
    seed: int = 1,
    form: TableFormat | None = None,
) -> ArrivalTrace:
    """Read recorded arrivals, to be played at the given mean rate and duration or as recorded.

    The table has a column of times. An optional second column counts the arrivals until the next
    row.

    Raises:
        DefiniteError: E_INVALID_INPUT, naming the file and the row.
    """
    try:
        return _played(read_recorded(path, form or TableFormat()), rate_per_s, duration_s, seed)
    except (TableError, *READ_ERRORS) as error:
        raise invalid_input(f"--arrivals: {path}: {error}") from None


def _played(
    found: Recorded, rate_per_s: float | None, duration_s: float | None, seed: int
) -> ArrivalTrace:
    starts_ns, counts, single, notes = found
    if len(starts_ns) < 2:  # noqa: PLR2004 - a span needs two
        raise TableError("it needs at least two rows")
    span_ns = starts_ns[-1] + (0 if single else starts_ns[-1] - starts_ns[-2])
    if span_ns <= 0:
        raise TableError("all its arrivals are at the same time")
    if not any(counts):
        raise TableError("it has no arrivals")
    played_s = span_ns / NS if duration_s is None else duration_s
    if not 0 < played_s <= SECONDS_MAX:
        spans = f"it spans {span_ns / NS:,.0f} s"
        raise TableError(f"{spans}: give a --duration above 0 and at most {SECONDS_MAX:,} s")
    times = 1.0 if rate_per_s is None else rate_per_s * played_s / sum(counts)
    trace = ArrivalTrace(starts_ns, counts, single, span_ns, played_s, times, seed, notes=notes)
    if rate_per_s is None and trace.rate_per_s > RATE_MAX:
        has = f"it has {trace.rate_per_s:,.0f} arrivals a second"
        raise TableError(f"{has}: give a --rate up to {RATE_MAX:,}")
    # Validate the rate and duration against the same limits as generated arrivals.
    Arrivals(trace.rate_per_s, played_s)
    if trace.expected > ARRIVALS_MAX:
        too_many = f"{trace.expected:,} arrivals exceed the limit of {ARRIVALS_MAX:,}"
        raise TableError(f"{too_many}: lower --rate")
    return trace
