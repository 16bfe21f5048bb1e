"""The rows of the comparison. A row is one workload, or several that are judged by their totals."""

from collections.abc import Mapping
from functools import cache

from tests.comparison.figures import Figures
from tests.comparison.losses import Verdict, judge, read_accepted
from tests.comparison.mixes import mix
from tests.comparison.orders import Workload
from tests.comparison.shop import simulate
from tests.comparison.workloads import MOVED_TO_SUBFLOWS, PAYMENT_OUTAGES, WORKLOADS

MIXES = {f"mix {seed}": mix(seed) for seed in range(200)}
EVERY_WORKLOAD: dict[str, Workload] = WORKLOADS | MIXES
# The names of each row's workloads.
ROWS = {name: [name] for name in WORKLOADS} | {
    "20 mixes": list(MIXES)[:20],
    "200 mixes": list(MIXES),
}
# The gate leaves out the rows that take the most CPU time.
_COSTLY = {
    "opposed, started",
    "long backlog, other order overtakes",
    "opposed, 2 shards, 2 services",
    "subflow: outage, woken",
    "20 mixes",
    "200 mixes",
    *MOVED_TO_SUBFLOWS,
    *PAYMENT_OUTAGES.keys() - {"10 s outage: subflow"},
}
QUICK = [row for row in ROWS if row not in _COSTLY]

# The recorded figures of each release, by the name of the workload.
Releases = Mapping[str, Mapping[str, Figures]]


@cache
def present_figures(name: str) -> Figures:
    return simulate(EVERY_WORKLOAD[name])


def verdict_of(row: str, releases: Releases) -> Verdict:
    names = ROWS[row]
    recorded = {
        release: [figures[name] for name in names]
        for release, figures in releases.items()
        if figures.keys() >= set(names)
    }
    return judge(
        [present_figures(name) for name in names],
        recorded,
        [entry for entry in read_accepted() if entry.workload == row],
        EVERY_WORKLOAD[names[0]].charges_max,
    )
