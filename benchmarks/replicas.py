"""Measure replicas: `python -m benchmarks.replicas`.

The first part loses the active replica in each way, while orders over two databases and an ordinary
program all update one row. The second compares a replica's client with the local client of a
deployment without `--listen`. This needs root access or user namespaces.
"""

import argparse
import os
import time
from itertools import count, islice
from pathlib import Path
from statistics import median
from tempfile import TemporaryDirectory

import psycopg

from benchmarks.database_apps import ROWS, SCHEMA
from benchmarks.inspection import MB
from benchmarks.orders import PATIENCE_S, place_all
from benchmarks.paired_runs import say
from raytx import Client, connect
from raytx.loadgen.chaos.fault_plan import FaultKind
from raytx.loadgen.chaos.replica_set import TAKEOVERS, ReplicaSet, SimulatedReplica
from raytx.loadgen.workloads.workload import Work
from raytx.testing.postgres_server import PostgresServer
from tests.steady_load import longest_gap, repeating

APP = "benchmarks.database_apps:database_app"
CUSTOMERS = 2
IN_FLIGHT = 32
RATE_ORDERS = 500
STEADY_S = 0.5
SETTLE_S = 5.0
IDLE_S = 10.0
_NUMBERS = count()


def measure_takeovers(replicas: ReplicaSet, repeats: int) -> None:
    found: dict[FaultKind, list[tuple[float, float]]] = {kind: [] for kind in TAKEOVERS}
    replicas.add(2)
    with connect(replicas.place.data, start=False) as client:
        _measure_idle(next(one for one in replicas.members if one is not replicas.active()))
        for kind in TAKEOVERS * repeats:
            if kind is FaultKind.ROLLOUT:
                replicas.releases.write_next()
            replicas.add(2 - len(replicas.members))
            found[kind].append(_take_over(replicas, client, kind))
    for kind, runs in found.items():
        pauses_s, locked_s = zip(*runs, strict=True)
        say(
            f"{'kill' if kind is FaultKind.NODE else kind}: orders pause for {median(pauses_s):.2f}"
            f" s (at most {max(pauses_s):.2f}); the row is free after {median(locked_s):.2f} s "
            f"(at most {max(locked_s):.2f})"
        )


def _measure_idle(standby: SimulatedReplica) -> None:
    def cpu_s() -> float:
        return float(sum(sum(process.cpu_times()[:4]) for process in standby.processes()))

    time.sleep(SETTLE_S)
    before_s = cpu_s()
    time.sleep(IDLE_S)
    cores = (cpu_s() - before_s) / IDLE_S
    pss = sum(process.memory_full_info().pss for process in standby.processes())
    say(f"an idle standby: {cores:.3f} cores, {pss / MB:.0f} MB (proportional set size)")


def _take_over(replicas: ReplicaSet, client: Client, kind: FaultKind) -> tuple[float, float]:
    """Return the longest time without a committed order, and without an update of the row."""

    def order() -> None:
        outcome = client.submit("order", {"number": next(_NUMBERS), "item": 0}).outcome(PATIENCE_S)
        if not outcome.committed:
            raise SystemExit(f"an order has aborted with {outcome.code} after a {kind}")

    def update() -> None:
        time.sleep(0.02)
        db.execute("UPDATE stock SET sold = sold WHERE id = 0")

    with (
        psycopg.connect(os.environ["RAYTX_STOCK_URL"], autocommit=True) as db,
        repeating(order, CUSTOMERS) as orders_s,
        repeating(update, 1) as updates_s,
    ):
        time.sleep(STEADY_S)
        with replicas.lose_active(kind):
            order()
            time.sleep(STEADY_S)
    return longest_gap(orders_s), longest_gap(updates_s)


def measure_rates(replicas: ReplicaSet, local_url: str, repeats: int) -> None:
    replicas.start()
    with connect(local_url, app=APP, in_process=False) as local:
        replicas.add(0)
        with connect(replicas.place.data, start=False) as remote:
            _warm_up, *pairs = [(_rate(remote), _rate(local)) for _ in range(repeats + 1)]
    remote_rate, local_rate = map(median, zip(*pairs, strict=True))
    ratio = median(far / near for far, near in pairs)
    say(f"orders/s: remote client {remote_rate:.0f}, local {local_rate:.0f}; ratio {ratio:.2f}")


def _rate(client: Client) -> float:
    numbers = islice(_NUMBERS, RATE_ORDERS)
    works = [
        Work(number=0, flow="order", key=str(n), input={"number": n, "item": n % ROWS})
        for n in numbers
    ]
    return len(works) / place_all(client, works, IN_FLIGHT).wall_s


def create_databases(server: PostgresServer) -> None:
    """Create the app's two databases, and put their URLs into the environment."""
    for name in ("stock", "wallets"):
        server.sql(f"CREATE DATABASE {name}")
        url = server.url.replace("/postgres?", f"/{name}?")
        os.environ[f"RAYTX_{name.upper()}_URL"] = url
        with psycopg.connect(url) as db:
            db.execute(SCHEMA.encode())


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--repeats", type=int, default=5)
    parser.add_argument("--dir", default="", help="where to create the data; use a real disk")
    options = parser.parse_args()
    with (
        TemporaryDirectory() as folder,
        PostgresServer(options.dir) as server,
        PostgresServer(options.dir, max_prepared_transactions="128", max_connections="200") as own,
    ):
        os.environ.update(XDG_STATE_HOME=folder, PYTHONPATH=str(Path(__file__).parents[1]))
        create_databases(own)
        with ReplicaSet(server.url, APP, Path(folder), servers=[server]) as replicas:
            measure_takeovers(replicas, options.repeats)
        # This replica has no link that can be cut, because such a link slows it down.
        with ReplicaSet(f"{server.url}&schema=remote", APP, Path(folder)) as replicas:
            measure_rates(replicas, f"{server.url}&schema=near", options.repeats)


if __name__ == "__main__":
    main()
