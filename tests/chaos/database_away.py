"""Checks that orders in flight resume by themselves after PostgreSQL was down or full.

Run as `PYTHONPATH=tests python tests/chaos/database_away.py --seconds 600`.
`--full` needs root for a tmpfs.
"""

# ruff: noqa: T201 - a command

from __future__ import annotations

import argparse
import itertools
import json
import shutil
import signal
import subprocess
import sys
import time
from collections import Counter
from contextlib import ExitStack, closing, contextmanager
from pathlib import Path

from polling import WAIT_S, until
from raytx import connect
from raytx.definitions.settings import Settings
from raytx.errors import IndefiniteError, RefusedForNowError
from raytx.loadgen.chaos.campaign import CliDeployment
from raytx.loadgen.chaos.chaos_workload import make_workload
from raytx.loadgen.chaos.find_processes import Targets
from raytx.loadgen.chaos.inject import full_disk, small_disk
from raytx.loadgen.workloads.retail import parse_lines
from raytx.orchestrator.transaction_log.reader import LogReader
from raytx.storage.engines import place_at
from raytx.testing.postgres_server import PostgresServer
from signals import send_signal

REFUSED = "E_UNAVAILABLE: the transaction log is waiting for the database"
ORDERS = 300


def raytx(command, place):
    words = [sys.executable, "-m", "raytx.cli.main", command, "--data", place.data, "--json"]
    ended = subprocess.run(words, capture_output=True, text=True, check=False)
    assert ended.returncode == 0, ended
    return json.loads(ended.stdout)


def open_count(place):
    with closing(LogReader(place.read_log())) as log:
        return log.open_count()


class Orders:
    def __init__(self, client):
        self.client = client
        self.numbers = itertools.count()
        self.workload = make_workload("away", 1, ORDERS, parse_lines("1-2"))
        self.accepted = []
        self.refused = []
        for books in self.workload.seed_inputs():
            assert client.submit("open_books", books).outcome(WAIT_S).committed

    def submit(self):
        work = self.workload.work(next(self.numbers))
        self.accepted.append(self.client.submit(work.flow, work.input, key=work.key))
        return self.accepted[-1]

    def attempt(self, wait_s):
        try:
            return self.submit().outcome(wait_s).code or "COMMITTED"
        except (RefusedForNowError, IndefiniteError) as error:
            return str(error)

    def outcomes(self):
        found = Counter()
        for handle in self.accepted:
            try:
                found[handle.outcome(WAIT_S).code or "COMMITTED"] += 1
            except RefusedForNowError:
                self.refused.append(handle.key)
        return found


@contextmanager
def stopped(server):
    server.stop()
    yield
    server.start()


def seconds_until(condition):
    began_s = time.monotonic()
    until(condition)
    return round(time.monotonic() - began_s, 1)


def live_through(outage, seconds, place, orders):
    targets = Targets(place.path)
    processes = {name: targets.actor(name) for name in targets.actors()}
    until(lambda: open_count(place) == 0)
    with ExitStack() as stack:
        # Orders hold stock and wait for their payment when the outage begins
        send_signal(processes["payment"].pid, signal.SIGSTOP)
        for _ in range(ORDERS):
            orders.submit()
        until(lambda: open_count(place) == ORDERS)
        stack.enter_context(outage)
        end_s = time.monotonic() + seconds
        send_signal(processes["payment"].pid, signal.SIGCONT)
        print("refused after", seconds_until(lambda: orders.attempt(0.5).startswith(REFUSED)), "s")
        while (left_s := end_s - time.monotonic()) > 0:
            time.sleep(min(left_s, 10))
            assert orders.attempt(WAIT_S).startswith(REFUSED)
        status = raytx("status", place)
        print("status:", *(one["what"] for one in status["advice"]), sep="\n  ")
        assert not status["healthy"]
        assert "the database is unavailable or full" in status["advice"][0]["what"]
        assert {name: targets.actor(name) for name in processes} == processes, "one has restarted"
    print(
        "a new order committed after",
        seconds_until(lambda: orders.attempt(WAIT_S) == "COMMITTED"),
        "s",
    )


def check(place, orders):
    outcomes = orders.outcomes()
    until(lambda: open_count(place) == 0)
    audit = raytx("audit", place)
    # This proves that no refused order was started.
    assert audit["committed"] + audit["aborted"] == outcomes.total()
    assert audit["committed"] == outcomes["COMMITTED"]
    assert audit["losses"] == []
    restarts = [one["restarts"] for one in raytx("status", place)["actors"]]
    print(f"audit ok: {dict(outcomes)}, {len(orders.refused)} refused; restarts {restarts}")
    assert max(restarts) <= 1


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--seconds", type=float, default=600)
    parser.add_argument("--full", action="store_true", help="fill its disk instead of stopping it")
    options = parser.parse_args()
    with ExitStack() as stack:
        disk = stack.enter_context(small_disk(100)) if options.full else ""
        if disk:
            Path(disk).chmod(0o711)
        server = stack.enter_context(PostgresServer(str(disk), fsync="off"))
        place = place_at(server.url)
        stack.callback(shutil.rmtree, place.path)
        deployed = CliDeployment(place.path, "raytx.actors.shop:app", Settings())
        stack.callback(deployed.down)
        deployed.up()
        orders = Orders(stack.enter_context(connect(server.url)))
        live_through(full_disk(disk) if disk else stopped(server), options.seconds, place, orders)
        check(place, orders)


if __name__ == "__main__":
    main()
