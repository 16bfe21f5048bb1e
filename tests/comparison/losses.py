"""Decides whether the present source treats orders worse than a release, and whether it may."""

import tomllib
from collections.abc import Iterator, Mapping, Sequence
from enum import StrEnum
from pathlib import Path
from typing import NamedTuple, override

from tests.comparison.figures import Figures

# Timing alone moves charges and delays by about this factor, and a delay also by these seconds.
SLACK = 1.15
SLACK_S = 2
# Timing also decides a few outcomes, so a total of many mixes may lack this share of its commits.
TOTAL_COMMITS_SLACK = 0.01
MANUAL = "the manual"


class Measure(StrEnum):
    COMMITS = "commits"
    CHARGES = "charges per commit"
    DELAY = "seconds to commit"
    ABORT_DELAY = "seconds to abort"
    ORDER_CHARGES = "charges of one order"
    FAILURES = "runs that the simulator rejects"


class Loss(NamedTuple):
    """`against` is a release or `MANUAL`."""

    against: str
    measure: Measure
    before: float
    now: float

    @override
    def __str__(self) -> str:
        return f"{self.measure}: {self.now:.4g}, but {self.before:.4g} in {self.against}"


class Accepted(NamedTuple):
    """An entry of accepted.toml."""

    workload: str
    against: str
    measure: Measure
    worst: float
    reason: str

    def is_about(self, loss: Loss) -> bool:
        return (self.against, self.measure) == (loss.against, loss.measure)

    def covers(self, loss: Loss) -> bool:
        more_is_better = self.measure is Measure.COMMITS
        is_within = loss.now >= self.worst if more_is_better else loss.now <= self.worst
        return self.is_about(loss) and is_within


class Verdict(NamedTuple):
    """An entry is `stale` if the loss that it accepts no longer occurs."""

    unaccepted: list[Loss]
    accepted: list[Loss]
    stale: list[Accepted]

    @property
    def problems(self) -> list[str]:
        stale = (
            f"stale in accepted.toml: {one.measure} against {one.against}" for one in self.stale
        )
        return [*map(str, self.unaccepted), *stale]


def read_accepted() -> list[Accepted]:
    text = Path(__file__).with_name("accepted.toml").read_text(encoding="utf-8")
    entries = tomllib.loads(text).get("loss", [])
    return [Accepted(**entry | {"measure": Measure(entry["measure"])}) for entry in entries]


def judge(
    now: Sequence[Figures],
    releases: Mapping[str, Sequence[Figures]],
    entries: Sequence[Accepted] = (),
    charges_max: int = 0,
) -> Verdict:
    """Judge one workload, or the totals of several, given the entries that name it."""
    losses = [loss for name, before in releases.items() for loss in _losses(name, before, now)]
    losses += _broken_promises(now, charges_max)
    accepted = [loss for loss in losses if any(entry.covers(loss) for entry in entries)]
    stale = [entry for entry in entries if not any(map(entry.is_about, losses))]
    return Verdict([loss for loss in losses if loss not in accepted], accepted, stale)


def _broken_promises(runs: Sequence[Figures], charges_max: int) -> Iterator[Loss]:
    if failures := sum(bool(run.failure) for run in runs):
        yield Loss(MANUAL, Measure.FAILURES, 0, failures)
    if 0 < charges_max < (most := max(run.order_charges_max for run in runs)):
        yield Loss(MANUAL, Measure.ORDER_CHARGES, charges_max, most)


def _losses(release: str, before: Sequence[Figures], now: Sequence[Figures]) -> Iterator[Loss]:
    pairs = [pair for pair in zip(before, now, strict=True) if not any(run.failure for run in pair)]
    if not pairs:
        return
    # A release that commits more orders may need longer, so compare the same number of commits.
    shared = [min(len(run.commits_s) for run in pair) for pair in pairs]
    old, new = (_measures(runs, shared) for runs in zip(*pairs, strict=True))
    slack = TOTAL_COMMITS_SLACK if len(pairs) > 1 else 0.0
    commits_min = old[Measure.COMMITS] * (1 - slack)
    is_worse = {
        Measure.COMMITS: new[Measure.COMMITS] < commits_min,
        Measure.CHARGES: new[Measure.CHARGES] > old[Measure.CHARGES] * SLACK,
        **{
            delay: new[delay] > old[delay] * SLACK + SLACK_S
            for delay in (Measure.DELAY, Measure.ABORT_DELAY)
        },
    }
    yield from (Loss(release, one, old[one], new[one]) for one in is_worse if is_worse[one])


def _measures(runs: Sequence[Figures], shared: Sequence[int]) -> dict[Measure, float]:
    commits = sum(len(run.commits_s) for run in runs)
    reached_s = (run.commits_s[count - 1] for run, count in zip(runs, shared, strict=True) if count)
    return {
        Measure.COMMITS: commits,
        Measure.CHARGES: sum(run.charges for run in runs) / max(commits, 1),
        Measure.DELAY: sum(reached_s),
        Measure.ABORT_DELAY: sum(run.aborts_s for run in runs),
    }
