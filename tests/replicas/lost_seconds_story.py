"""One database fails over five times under load, and an operator follows the manual's five steps.

Run it by name, with -s to see how many orders were parked.
"""

import json
import os
import threading
import time
from collections import Counter, defaultdict
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager, suppress
from itertools import count
from pathlib import Path

import pytest

from databases.bank_runs import rows_of
from forked_commands import run_command
from polling import WAIT_S, until
from raytx import RaytxError, connect
from raytx.loadgen.chaos.ray_cluster import free_port
from raytx.testing.postgres_server import PostgresServer, url_of_all
from replicas.paying_shop import SCHEMA
from replicas.programs import Program, say

pytestmark = pytest.mark.slow

FAILOVERS = 5
CUSTOMERS = 4
# The pause of each customer between two orders.
PAUSE_S = 0.05
PAY_WITHIN_S = 6


class OneDatabase(ExitStack):
    """A primary and a standby with the shop's tables and raytx's data, and raytx itself."""

    def start(self, folder, monkeypatch, mode, *, is_lossless):
        self.folder = folder
        self.numbers = count()
        self.variables = {}
        self.is_lossless = is_lossless
        self.primary = self.enter_context(PostgresServer(fsync="off"))
        self.standby = self.enter_context(PostgresServer(empty=True, fsync="off"))
        self.primary.sql(SCHEMA)
        self.standby.follow(self.primary, synchronous=is_lossless)
        self.url = url_of_all(self.primary, self.standby)
        (folder / "charges").mkdir()
        monkeypatch.setenv("CHARGES", str(folder / "charges"))
        monkeypatch.setenv("RAYTX_DATA", self.url)
        monkeypatch.setenv("RAYTX_STORE_URL", f"{self.url}&target_session_attrs=read-write")
        self._up = ["raytx.cli.main", "up", mode, "--app", "paying_shop:app"]
        self._up += ["--listen", f"127.0.0.1:{free_port('127.0.0.1')}"]
        self._up += ["--set", f"synchronous_failover={str(is_lossless).lower()}"]
        self.instance = Program(self, "raytx", self._up, {})
        self.client = self.enter_context(until(self._connect))
        return self

    def keep_running(self):
        """Restart an instance that has lost its lease, as a service manager does."""
        if self.instance.process.poll() is not None:
            self.instance = Program(self, "raytx", self._up, {})

    def fail_over(self):
        self.primary.stop()
        self.standby.promote()
        self.primary, self.standby = self.standby, self.primary
        self.standby.follow(self.primary, synchronous=self.is_lossless)

    def statuses(self):
        return dict(rows_of(self.primary.url, "TABLE orders"))

    def _connect(self):
        assert self.instance.process.poll() is None, self.instance.output
        with suppress(RaytxError):
            return connect(self.url, start=False)


def calls(what):
    """Return the provider's distinct keys of one kind of call, by order."""
    found = defaultdict(list)
    for path in Path(os.environ["CHARGES"]).iterdir():
        order, key, kind = path.name.split()
        if kind == what:
            found[order].append(key)
    return found


class ImpatientCustomers:
    """They pay by card, and submit again whenever they get no outcome within a second."""

    def __init__(self, site):
        self.ended = []
        self.transfers = []
        # The orders that were submitted again after a failover had lost their outcome.
        self.lost = set()
        self._site = site
        self._numbers = count()
        self._stop = threading.Event()

    @contextmanager
    def running(self):
        with ThreadPoolExecutor(CUSTOMERS) as pool:
            self._customers = [pool.submit(self._buy) for _ in range(CUSTOMERS)]
            try:
                yield
            finally:
                self._stop.set()
        for customer in self._customers:
            customer.result()

    def await_orders(self, more):
        due = len(self.ended) + more
        until(lambda: len(self.ended) >= due)

    def order_by_transfer(self):
        order = f"transfer-{next(self._numbers)}"
        request = {"id": order, "pay_within_s": PAY_WITHIN_S}
        self._site.client.submit("by_transfer", request, key=order).waiting().answer(WAIT_S)
        return order

    def transfer(self, order):
        self._site.client.signal("paid", True, key=order).answer(WAIT_S)
        self.transfers.append(order)

    def repeat(self, order):
        with suppress(RaytxError):
            self._site.client.submit("by_card", {"id": order}, key=order).outcome(1)
            return True
        return False

    def _buy(self):
        while not self._stop.is_set():
            order = f"card-{next(self._numbers)}"
            while not self.repeat(order):
                if self._stop.wait(PAUSE_S):
                    return
            self.ended.append(order)
            time.sleep(PAUSE_S)


def raytx(*words):
    done = run_command(*words, "--json")
    assert done.returncode == 0, done.stdout + done.stderr
    return json.loads(done.stdout)


class RunbookOperator:
    """Follows "With one database". Its first step, after a failover, is to leave raytx running."""

    def __init__(self, site, customers):
        self.parked = Counter()
        self._site = site
        self._customers = customers
        self._counted = set()

    def recover(self):
        until(lambda: raytx("reconcile")["losses"])
        self._send_events_again()
        until(self._answer_and_close)
        assert raytx("audit")["ok"]

    def _send_events_again(self):
        for order in self._customers.transfers:
            self._site.client.signal("paid", True, key=order).answer(WAIT_S)

    def _answer_and_close(self):
        self._site.keep_running()
        found = raytx("reconcile")
        captured = calls("captured")
        commands = defaultdict(list)
        for work in (*found["parked"], *found["sleeping"]):
            _, verb, transaction, *options = self._advice(work, captured).split()
            commands[verb, *options].append(transaction)
        for (verb, *options), transactions in commands.items():
            for chosen in [transactions] if verb == "retry" else zip(transactions):
                raytx(verb, *chosen, *options)
        if commands:
            return False
        self._enter_by_hand(captured)
        return run_command("reconcile", "--close").returncode == 0

    def _advice(self, work, captured):
        is_served = work["key"] in captured
        kind = "repeat" if work["key"] in self._customers.lost else "other order"
        if work["saga"] == "by_transfer":
            kind = "order with a lost event"
        if work["transaction"] not in self._counted:
            self._counted.add(work["transaction"])
            self.parked[f"{'served' if is_served else 'unserved'} {kind}"] += 1
        if not is_served:
            return work["otherwise"]["command"]
        return (work["if_steps_known"] or work["if_served"])["command"].replace("STEP", "charge")

    def _enter_by_hand(self, captured):
        for order in captured.keys() - self._site.statuses().keys():
            self._site.primary.sql(f"INSERT INTO orders VALUES ('{order}', 'ACCEPTED')")
            self.parked["entered by hand"] += 1
            # The cancel has no outcome yet if a repeat has just been parked.
            with suppress(RaytxError):
                self._site.client.cancel(key=order).outcome(1)


def await_service(site):
    def has_new_order():
        site.keep_running()
        order = f"probe-{next(site.numbers)}"
        with suppress(RaytxError):
            return site.client.submit("by_card", {"id": order}, key=order).outcome(1).committed

    until(has_new_order)


def lose_seconds(site, customers):
    """Lose a payment's event and some paid orders, of which one is then submitted again."""
    order = customers.order_by_transfer()
    overdue_s = time.monotonic() + PAY_WITHIN_S
    site.standby.catch_up(site.primary)
    site.primary.hold_replication()
    customers.transfer(order)
    customers.await_orders(2 * CUSTOMERS)
    lost = customers.ended[-1]
    customers.lost.add(lost)
    site.fail_over()
    await_service(site)
    assert not customers.repeat(lost)
    time.sleep(max(overdue_s - time.monotonic(), 0))


def check_books(site, customers):
    captured = calls("captured")
    assert {order: keys for order, keys in captured.items() if len(keys) > 1} == {}
    assert captured.keys().isdisjoint(calls("voided"))
    paid = [*captured, *customers.transfers]
    until(lambda: [order for order in paid if site.statuses().get(order) in (None, "OPEN")], [])
    statuses = site.statuses()
    assert [order for order in paid if statuses[order] != "ACCEPTED"] == []
    return len(paid)


@pytest.fixture(params=["--in-process", "--foreground"], ids=["one process", "Ray"])
def start_site(request, postgres_installed, tmp_path, monkeypatch):
    with OneDatabase() as site:
        yield lambda **options: site.start(tmp_path, monkeypatch, request.param, **options)


def test_lossy_failovers_charge_no_card_twice_and_cancel_no_paid_order(start_site):
    site = start_site(is_lossless=False)
    customers = ImpatientCustomers(site)
    operator = RunbookOperator(site, customers)
    with customers.running():
        for _ in range(FAILOVERS):
            customers.await_orders(CUSTOMERS)
            lose_seconds(site, customers)
            operator.recover()
            say(f"{len(customers.ended)} orders; {dict(operator.parked)}")
    say(f"{check_books(site, customers)} paid orders")
    assert operator.parked["served repeat"] >= FAILOVERS
    assert operator.parked["unserved order with a lost event"] >= FAILOVERS


def test_lossless_failovers_park_nothing(start_site):
    site = start_site(is_lossless=True)
    customers = ImpatientCustomers(site)
    with customers.running():
        for _ in range(FAILOVERS):
            customers.await_orders(2 * CUSTOMERS)
            site.fail_over()
            await_service(site)
        customers.await_orders(2 * CUSTOMERS)
    found = raytx("reconcile")
    assert [found[name] for name in ("losses", "parked", "sleeping")] == [[], [], []]
    say(f"{check_books(site, customers)} paid orders")
