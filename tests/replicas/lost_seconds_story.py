"""One database fails over repeatedly under load, and an operator follows the manual.

Run it by name, with -s to see the operator's answers.
"""

import json
import os
import threading
import time
from collections import Counter, defaultdict
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager, suppress
from itertools import count

import pytest

from databases.bank_runs import rows_of
from forked_commands import run_command
from polling import WAIT_S, until
from raytx import RaytxError, connect
from raytx.loadgen.chaos.ray_cluster import free_port
from raytx.testing.postgres_server import PostgresServer, url_of_all
from replicas.card_files import calls_in
from replicas.programs import Program, say
from samples import sample

FAILOVERS = sample(2, long=5)
ONE_PROCESS = pytest.param("--in-process", id="one process")
ON_RAY = pytest.param("--foreground", marks=pytest.mark.needs_ray, id="Ray")
SCHEMA = "CREATE TABLE orders (id text PRIMARY KEY, status text NOT NULL)"
CUSTOMERS = 4
# The pause of each customer between two orders.
PAUSE_S = 0.05
# Each `reconcile` audits all orders. At the usual pace, every recovery would prolong the next.
PAUSE_IN_RECOVERY_S = 0.5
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
    for order, key, kind in calls_in(os.environ["CHARGES"]):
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
        self.pause_s = PAUSE_S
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
        try:
            self._site.client.submit("by_card", {"id": order}, key=order).outcome(1)
        except RaytxError as error:
            return error.code == "E_KEY_LOST"
        return True

    def _buy(self):
        while not self._stop.is_set():
            order = f"card-{next(self._numbers)}"
            while not self.repeat(order):
                if self._stop.wait(PAUSE_S):
                    return
            self.ended.append(order)
            time.sleep(self.pause_s)


def raytx(*words):
    done = run_command(*words, "--json")
    assert done.returncode == 0, done.stdout + done.stderr
    return json.loads(done.stdout)


class RunbookOperator:
    """Follows the manual, whose first step after a failover is to leave raytx running."""

    def __init__(self, site, customers):
        self.answers = Counter()
        self._site = site
        self._customers = customers

    def recover(self):
        self._customers.pause_s = PAUSE_IN_RECOVERY_S
        until(lambda: raytx("reconcile")["losses"])
        self._reconcile()
        for order in self._customers.transfers:
            self._site.client.signal("paid", True, key=order).answer(WAIT_S)
        until(self._catch_up)
        assert raytx("audit")["ok"]
        self._customers.pause_s = PAUSE_S

    def _catch_up(self):
        """Submit the lost orders again, and close the loss once none is left."""
        self._site.keep_running()
        found = self._reconcile("--caught-up")
        orders = {key[:32]: order for order, keys in calls("captured").items() for key in keys}
        for lost in found["by_hand"]:
            assert lost["mismatch"] == "lost", lost
            self._customers.repeat(orders[lost["payments"][0]["reference"][:32]])
        return not found["by_hand"] and self._reconcile("--caught-up", "--close")["closed"]

    def _reconcile(self, *more):
        export = self._site.folder / "payments.csv"
        rows = [
            f"{key},{status}\n"
            for status in ("captured", "voided")
            for keys in calls(status).values()
            for key in keys
        ]
        export.write_text("".join(("Reference,Status\n", *rows)))
        words = ("--payments", str(export), "--complete", "cards", "--since", "1d", *more)
        done = run_command("reconcile", *words, "--yes", "--json")
        assert done.stdout, done.stderr
        found = json.loads(done.stdout)
        self.answers.update(found["answered"])
        return found


def await_service(site):
    def has_new_order():
        site.keep_running()
        order = f"probe-{next(site.numbers)}"
        try:
            return site.client.submit("by_card", {"id": order}, key=order).outcome(1).committed
        except RaytxError as error:
            # An instance that has had to restart does not know the lost orders.
            return not site.is_lossless and error.code == "E_SALES_HELD"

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

    def unfinished():
        statuses = site.statuses()
        return [order for order in paid if statuses.get(order) in (None, "OPEN")]

    until(unfinished, [])
    statuses = site.statuses()
    assert [order for order in paid if statuses[order] != "ACCEPTED"] == []
    return len(paid)


@pytest.fixture
def start_site(request, postgres_installed, tmp_path, monkeypatch):
    with OneDatabase() as site:
        yield lambda **options: site.start(tmp_path, monkeypatch, request.param, **options)


@pytest.mark.parametrize(
    "start_site", sample([ONE_PROCESS], long=[ONE_PROCESS, ON_RAY]), indirect=True
)
def test_lossy_failovers_charge_no_card_twice_and_cancel_no_paid_order(start_site):
    site = start_site(is_lossless=False)
    customers = ImpatientCustomers(site)
    operator = RunbookOperator(site, customers)
    with customers.running():
        for _ in range(FAILOVERS):
            customers.await_orders(CUSTOMERS)
            lose_seconds(site, customers)
            operator.recover()
            say(f"{len(customers.ended)} orders; {dict(operator.answers)}")
    say(f"{check_books(site, customers)} paid orders")
    assert operator.answers["served"] >= FAILOVERS
    assert operator.answers["not_served"] >= FAILOVERS


@pytest.mark.parametrize("start_site", sample([ON_RAY], long=[ONE_PROCESS, ON_RAY]), indirect=True)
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
