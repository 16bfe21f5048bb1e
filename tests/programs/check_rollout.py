"""Standbys roll the previous release's own shop to the present source, under load.

Run it with -s to see the figures of each phase.
"""

import json
import shlex
import shutil
import signal
import sys
import time
from collections import Counter
from contextlib import contextmanager
from unittest.mock import patch

import httpx2
import psycopg
import pytest

from child_processes import ChildProcess
from manual_shell import Shell
from polling import WAIT_S, until
from programs.releases import MANUAL
from programs.shop_books import CENTS, LAMPS, Customers, WatchedProvider, mistakes
from raytx import __version__
from raytx.storage.engines import place_at
from raytx.storage.migrations.formats import data_version
from raytx.testing.postgres_server import PostgresServer
from signals import send_signal
from tests.earlier_releases import ReleaseReplica
from tests.steady_load import repeating
from tests.story_output import say

OLD = MANUAL.version
NEW = __version__
CUSTOMERS = 4
ORDERS_PER_PHASE_MIN = 20
SLEEPERS = 5
EXPIRE_SOON = """
import os, sys
from datetime import UTC, datetime, timedelta
from raytx import connect
from shop.app import app, expire
with connect(os.environ["RAYTX_DATA"], app=app, start=False) as client:
    due = datetime.now(UTC) + timedelta(seconds=5)
    for name in sys.argv[1:]:
        client.start(expire, {"id": name}, key=name, at=due).answer()
print(due.timestamp())
"""
SIX_DAYS_LATER = """
import time
now_ns = time.time_ns
time.time_ns = lambda: now_ns() + 6 * 86_400 * 10**9
time.time = lambda: time.time_ns() / 1e9
from raytx.cli.main import main
main()
"""


class Site:
    """The shop's database, its provider, and a web server of each release."""

    def __init__(self, shell):
        self.shell = shell
        self.server = shell.enter_context(PostgresServer())
        # So no prepared transaction can be left behind.
        assert self.server.sql("SHOW max_prepared_transactions") == "0"
        self.url = self.server.url
        self.provider = shell.enter_context(WatchedProvider())
        shell.environment |= {"DATABASE_URL": self.url, "RAYTX_DATA": self.url}
        self.use(OLD, "operator")
        shell.run("alembic upgrade head")
        self.server.sql(f"UPDATE products SET stock = {LAMPS}")
        self.server.sql(f"INSERT INTO products VALUES ('vase', {CENTS}, 0)")
        http = shell.enter_context(httpx2.Client(timeout=WAIT_S, trust_env=False))
        self.customers = Customers(http, [self._serve(OLD), self._serve(NEW)])

    def use(self, release, name):
        self.shell.environment |= {
            "PYTHONPATH": str(MANUAL.root) if release == OLD else "",
            "PROVIDER_URL": f"{self.provider.url}/{name}",
        }

    def raytx(self, release, words):
        self.use(release, "operator")
        return self.shell.run(f"raytx {words}")

    def start(self, release, role, program=("raytx",)):
        """Start an instance with the command of the shop's `start.sh`."""
        port = self.shell.new_port()
        name = f"{release}-{port}"
        self.use(release, name)
        words = f"up --in-process --no-inherit --app shop.app:app --listen 127.0.0.1:{port}"
        log = self.shell.folder.parent / f"{name}.log"
        with log.open("w") as output:
            process = ChildProcess(
                [*program, *words.split()],
                cwd=self.shell.folder,
                env=self.shell.environment,
                stdout=output,
                stderr=output,
            )
        self.shell.enter_context(process)
        self.shell.callback(process.terminate)
        instance = ReleaseReplica(process, log, int(port))
        until(instance.role, role)
        return instance

    def mistakes(self):
        return mistakes(self.customers.orders, self.url, self.provider)

    def orders_of(self, instance):
        """Count the placed orders whose card an instance has authorized."""
        names = list(self.customers.orders)
        return sum(self.provider.callers_of("/holds", one) == [instance.log.stem] for one in names)

    def _serve(self, release):
        self.use(release, "web")
        port = self.shell.new_port()
        self.shell.run(f"uvicorn shop.api:api --port {port} --log-level warning &")
        return f"http://127.0.0.1:{port}"


@pytest.fixture
def site(postgres_installed, tmp_path):
    shutil.copytree(MANUAL.root / "docs/examples/shop", tmp_path / "shop")
    with Shell(tmp_path / "shop", has_examples=False) as shell:
        yield Site(shell)


@pytest.mark.parametrize("first_ending", [signal.SIGTERM, signal.SIGKILL])
def test_the_shop_rolls_forward_with_exact_books(site, first_ending):
    active = site.start(OLD, "active")
    standby = site.start(OLD, "standby")
    phases = [active]
    with repeating(site.customers.visit, CUSTOMERS):
        await_orders(site, active, OLD)
        site.raytx(NEW, "backup ../backup")
        # As the manual asks, the clients come first, because old ones cannot read converted data.
        site.customers.leave_first_server()
        for ending in (first_ending, signal.SIGTERM):
            successor = site.start(NEW, "standby")
            assert standby.stop() == 0
            with sleepers_for(site, successor):
                end(site, active, ending)
                until(successor.role, "active")
            active = successor
            phases.append(active)
            standby = site.start(NEW, "standby")
            await_orders(site, active, NEW)
    until(site.mistakes, {})
    say(f"orders by instance: { {one.log.stem: site.orders_of(one) for one in phases} }")
    say(f"answers: {Counter(site.customers.answers)}")
    say_the_books(site)
    assert [standby.stop(), active.stop()] == [0, 0]

    let_the_orders_expire(site)
    say_the_books(site)
    say(site.raytx(NEW, "audit"))
    # The way back is the backup, which the new release has taken of the unconverted data.
    say(site.raytx(OLD, "list --data ../backup"))
    check_that_doctored_books_fail(site)


def await_orders(site, active, release):
    until(lambda: site.orders_of(active) >= ORDERS_PER_PHASE_MIN)
    assert data_version(place_at(site.url))[0] == release


@contextmanager
def sleepers_for(site, successor):
    """Start some sleepers at the active instance, and check that its successor finishes them."""
    names = [f"sleeper-{successor.port}-{number}" for number in range(SLEEPERS)]
    names = [name for name in names if site.customers.place(name)]
    assert names
    # However slow the takeover is, these locks keep the old instance from finishing a sleeper.
    with psycopg.connect(site.url) as db:
        db.execute("SELECT FROM orders WHERE id = ANY(%s) FOR UPDATE", [names])
        due_s = float(site.shell.run(shlex.join(["python", "-c", EXPIRE_SOON, *names])))
        yield
    left_s = due_s - time.time()
    say(f"{successor.log.stem} is active {left_s:.1f} s before its sleepers are due")
    for name in names:
        until(lambda name=name: site.provider.callers_of("/voids", name), [successor.log.stem])
        site.customers.orders[name].status = "CANCELLED"


def end(site, instance, ending):
    """Signal an instance when the provider has captured a payment, but has not yet answered."""

    def interrupt(status):
        if site.provider.before_answering.pop("/captures", None):
            send_signal(instance.process, ending)
        return status

    site.provider.before_answering["/captures"] = interrupt
    assert instance.process.wait(WAIT_S) == (0 if ending == signal.SIGTERM else -ending)


def let_the_orders_expire(site):
    """Every order has left a sleeper, on either release. The new release wakes all of them."""
    instance = site.start(NEW, "active", [sys.executable, "-c", SIX_DAYS_LATER])
    for told in site.customers.orders.values():
        if told.status != "PAID":
            told.status = "CANCELLED"
    until(site.mistakes, {})
    until(lambda: listed(site, "--state open"), [])
    assert instance.stop() == 0
    early = [name for name in site.customers.orders if name.startswith("sleeper")]
    keys = [*early, *(f"expire/{name}" for name in site.customers.orders)]
    ended = Counter((one["key"], one["state"]) for one in listed(site, "--flow expire"))
    assert ended == Counter((key, "committed") for key in keys)
    assert site.mistakes() == {}


def listed(site, options):
    return json.loads(site.raytx(NEW, f"list {options} --limit 10000 --json"))["transactions"]


def say_the_books(site):
    statuses = Counter(told.status for told in site.customers.orders.values())
    cents = Counter()
    for _, state, amount in site.provider.books():
        cents[state] += amount
    say(f"orders: {dict(statuses)}; cents: {dict(cents)}")


def check_that_doctored_books_fail(site):
    provider = site.provider
    paid = next(hold for hold in provider.holds.values() if hold.state == "captured")
    sleeper = next(name for name in site.customers.orders if name.startswith("sleeper"))
    forgeries = [
        (patch.object(paid, "cents", paid.cents + 1), {"money"}),
        (patch.dict(provider.holds, second=paid), {"money"}),
        (patch.dict(provider.callers["/voids", sleeper], again="twice"), {"voids"}),
        (patch.object(provider, "mails", provider.mails[1:]), {"mails"}),
        (patch.object(site.customers.orders[paid.card], "refunded", 1), {"orders", "money"}),
    ]
    for forgery, books in forgeries:
        with forgery:
            assert site.mistakes().keys() == books
    site.server.sql("UPDATE products SET stock = stock + 1 WHERE sku = 'lamp'")
    assert site.mistakes().keys() == {"stock"}
    site.server.sql("DELETE FROM orders WHERE id = (SELECT min(id) FROM orders)")
    assert site.mistakes().keys() == {"stock", "orders"}
