"""Measure the pause of a rollout that converts the data: `python -m benchmarks.upgrade`.

Two replicas serve orders over two databases. A replica of this release joins them, and takes over
while the old standby is still running. The runs alternate between old replicas with an older data
format and old replicas of this release.
"""

import argparse
import os
import time
from itertools import count
from pathlib import Path
from statistics import median
from tempfile import TemporaryDirectory

from benchmarks import database_apps
from benchmarks.orders import PATIENCE_S
from benchmarks.paired_runs import say
from benchmarks.releases import CURRENT, OLDER_FORMAT, ReleaseSite, hand_over
from benchmarks.replicas import CUSTOMERS, create_databases, longest_gap, repeating
from raytx import connect
from raytx.orchestrator.storage.engines import place_at
from raytx.orchestrator.storage.formats import is_outdated
from raytx.testing.postgres_server import PostgresServer

STEADY_S = 1.5
_NUMBERS = count()


def measure_rollout(site: ReleaseSite, old: str) -> float:
    """Return the longest time without a committed order."""

    def order() -> None:
        outcome = client.submit("order", {"number": next(_NUMBERS), "item": 0}).outcome(PATIENCE_S)
        if not outcome.committed:
            raise SystemExit(f"an order has aborted with {outcome.code}")

    (active,) = site.add(old)
    standby, new = site.add(old, CURRENT)
    was_outdated = is_outdated(place := place_at(site.data))
    with connect(site.data, start=False) as client, repeating(order, CUSTOMERS) as orders_s:
        time.sleep(STEADY_S)
        hand_over(active, new, standby)
        order()
        time.sleep(STEADY_S)
    if is_outdated(place) or was_outdated != (old == OLDER_FORMAT):
        raise SystemExit("the data was not converted during the measurement")
    standby.stop()
    return longest_gap(orders_s)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--repeats", type=int, default=5)
    parser.add_argument("--dir", default="", help="where to create the data; use a real disk")
    options = parser.parse_args()
    pauses_s: dict[str, list[float]] = {OLDER_FORMAT: [], CURRENT: []}
    with (
        TemporaryDirectory() as folder,
        PostgresServer(options.dir) as server,
        PostgresServer(options.dir, max_prepared_transactions="128", max_connections="200") as own,
    ):
        os.environ["XDG_STATE_HOME"] = folder
        create_databases(own)
        for number, old in enumerate([*pauses_s] * options.repeats):
            data = f"{server.url}&schema=run_{number}"
            module = Path(database_apps.__file__)
            with ReleaseSite(Path(folder), data, module, "database_app") as site:
                pauses_s[old].append(measure_rollout(site, old))
            say(f"from {old}: orders pause for {pauses_s[old][-1]:.2f} s")
    upgrades_s, plain_s = pauses_s.values()
    extra_s = [upgrade - plain for upgrade, plain in zip(upgrades_s, plain_s, strict=True)]
    say(
        f"median pause: {median(upgrades_s):.2f} s with a conversion, {median(plain_s):.2f} s "
        f"without; difference {median(extra_s):+.2f} s ({min(extra_s):+.2f} to {max(extra_s):+.2f})"
    )


if __name__ == "__main__":
    main()
