"""Follows the manual through an operator's year, under load from gunicorn.

Run it by name, with -s to see each pause beside the processes' output. It needs the repository's
history, because it begins on the previous release.
"""

import re
import threading
import time
from contextlib import ExitStack, suppress
from itertools import count

import httpx2
import psycopg
import pytest

from databases.banks import new_database, sql
from manual import ROOT
from polling import until
from raytx import __version__
from raytx.loadgen.chaos.ray_cluster import free_port
from raytx.testing.postgres_server import PostgresServer
from release.envelopes import banks_server
from replicas.programs import PATIENCE_S, Program, WebTier, path_of, say
from tests.earlier_releases import PREVIOUS, PREVIOUS_VERSION, source_of
from web_services.web_banks import SECRET

PAUSE_S_MIN = 1.0
ENTRIES = """CREATE TABLE entries (number int PRIMARY KEY); GRANT ALL ON entries TO app;
GRANT CREATE ON SCHEMA public TO finisher"""
# The manual's rights for a client.
(CLIENT_RIGHTS,) = re.findall(
    r"```sql\n(CREATE ROLE web.*?)```", (ROOT / "docs/how-to/production.md").read_text(), re.DOTALL
)


class Operations(ExitStack):
    def start(self, folder):
        self.numbers = count()
        self.folder = folder
        self.replicas = []
        self.http = self.enter_context(httpx2.Client(trust_env=False, timeout=PATIENCE_S))
        self.paths = {
            __version__: path_of(ROOT),
            PREVIOUS_VERSION: path_of(source_of(PREVIOUS, folder)),
        }
        self.server = self.enter_context(PostgresServer(fsync="off"))
        self.services = self.enter_context(banks_server())
        self.databases = [new_database(self.services, ENTRIES) for _ in range(2)]
        self.server.sql("CREATE ROLE shop LOGIN CREATEROLE PASSWORD 'first'")
        self.server.sql("CREATE DATABASE orders OWNER shop")
        rules = "local all postgres trust\nlocal all all scram-sha-256\n"
        (self.server.directory / "data/pg_hba.conf").write_text(rules)
        self.server.sql("SELECT pg_reload_conf()")
        self.bank = WebTier(self, "bank")
        self.shop = WebTier(self, "shop")
        bank, books = self.databases
        self.variables = {
            "RAYTX_DATA": self.url("shop:first"),
            "DESK_URL": self.url("web:change-me"),
            "BANK_URL": bank.replace("postgresql://postgres", "postgresql+psycopg://app"),
            "RAYTX_BANK_URL": bank.replace("//postgres@", "//finisher@"),
            "RAYTX_BANK_BASE_URL": self.bank.url,
            "RAYTX_BANK_SECRET": SECRET,
            "RAYTX_BOOKS_URL": books,
        }
        return self

    def url(self, login):
        return f"postgresql://{login}@/orders?host={self.server.directory}"

    def start_replica(self, version=__version__, **variables):
        port = free_port("127.0.0.1")
        command = ["raytx.cli.main", "up", "--foreground", "--app", "ledgered_shop:app"]
        command += ["--listen", f"127.0.0.1:{port}", "--no-inherit"]
        replica = Program(self, "replica", command, self.paths[version] | variables)
        replica.port = port
        return replica

    def probe(self, replica):
        assert replica.process.poll() is None, replica.output
        with suppress(httpx2.TransportError):
            return self.http.get(f"http://127.0.0.1:{replica.port}/ready").text.strip()
        return "starting"

    def add_replica(self, version=__version__):
        new = self.start_replica(version)
        self.replicas.append(new)
        until(lambda: self.probe(new) in ("active", "standby"), timeout_s=PATIENCE_S)

    def roll_out(self, version=__version__):
        for _ in range(2):
            self.add_replica(version)
            assert self.replicas.pop(0).stop() == 0

    def stop_replicas(self):
        assert [self.replicas.pop().stop() for _ in range(2)] == [0, 0]
        self.raytx("down")

    def upgrade_replicas(self, version):
        self.raytx("backup", str(self.folder / "backup"))
        self.replicas.sort(key=lambda replica: self.probe(replica) == "active")
        self.roll_out(version)

    def raytx(self, *words):
        command = Program(self, words[0], ["raytx.cli.main", *words], self.paths[__version__])
        assert command.process.wait(PATIENCE_S) == 0, command.output
        return command.output

    def entries(self):
        query = "SELECT coalesce(array_agg(number ORDER BY number), '{}') FROM entries"
        return [sql(url, query) for url in self.databases]


class Customers(threading.Thread):
    """Places five orders a second, one after the other."""

    def __init__(self, site):
        super().__init__(daemon=True)
        self._site = site
        self.has_left = threading.Event()
        self.started = []
        self.failed = []

    def run(self):
        for number in count():
            if self.has_left.wait(0.2):
                return
            began_s = time.monotonic()
            answer = self._site.http.post(f"{self._site.shop.url}/orders/{number}")
            (self.started if answer.status_code == 202 else self.failed).append(number)
            if (waited_s := time.monotonic() - began_s) > PAUSE_S_MIN:
                say(f"    order {number} waited {waited_s:.1f} s: {answer.status_code}")

    def await_commits(self, step):
        number = until(lambda before=len(self.started): self.started[before + 3 :])  # noqa: B008
        until(lambda: all(number[-1] in entries for entries in self._site.entries()))
        say(f"{step}: {len(self.started)} orders started, {len(self.failed)} failed")


@pytest.fixture
def site(postgres_installed, tmp_path):
    with Operations() as made:
        yield made.start(tmp_path)
    lines = sorted(
        f"{found[1]} {log.stem} {found[2][:230]}"
        for log in tmp_path.glob("*.log")
        for found in re.finditer(
            r"^[-\d]{10}[T ](\d\d:\d\d:\d\d\S*) (.*)", log.read_text(), re.MULTILINE
        )
    )
    say("\n".join(["the processes' output:", *lines]))


def test_an_upgrade_a_rotation_a_restart_and_a_wrong_url_lose_no_order(site):
    site.bank.deploy(PREVIOUS_VERSION)
    for _ in range(2):
        site.add_replica(PREVIOUS_VERSION)
    with psycopg.connect(site.variables["RAYTX_DATA"]) as db:
        db.execute(CLIENT_RIGHTS)
    site.shop.deploy(PREVIOUS_VERSION)
    customers = Customers(site)
    customers.start()
    site.callback(customers.has_left.set)
    customers.await_commits("on the previous release")

    for upgrade in (site.bank.deploy, site.shop.deploy, site.upgrade_replicas):
        upgrade(__version__)
        customers.await_commits("a part is upgraded")
    assert customers.failed == []

    site.server.sql("ALTER ROLE shop PASSWORD 'second'")
    (standby,) = (one for one in site.replicas if site.probe(one) != "active")
    until(lambda: "cannot log in" in site.probe(standby))
    assert "password authentication failed" in standby.output
    site.variables["RAYTX_DATA"] = site.url("shop:second")
    site.roll_out()
    customers.await_commits("the password is changed")

    site.server.stop()
    until(lambda: all("store_unavailable" in one.output for one in site.replicas))
    site.server.start()
    customers.await_commits("PostgreSQL has restarted")
    assert all("has restarted or failed over" in one.output for one in site.replicas)

    for variable, service in (("RAYTX_BOOKS_URL", "books"), ("RAYTX_BANK_BASE_URL", "bank")):
        scheme = site.variables[variable].partition(":")[0]
        wrong = site.start_replica(**{variable: f"{scheme}://127.0.0.1:{free_port('127.0.0.1')}"})
        answer = until(lambda: site.probe(wrong).removeprefix("starting"), timeout_s=PATIENCE_S)  # noqa: B023
        assert answer == f"unfit: it cannot use {service}; see the log"
        assert "the active instance has no such problem" in wrong.output
        assert wrong.stop() == 0
    customers.await_commits("two rollouts have halted")

    site.services.stop()
    site.roll_out()
    site.services.start()
    customers.await_commits("a rollout has ended during an outage of the services")

    customers.has_left.set()
    customers.join()
    site.raytx("pause", "--flow", "checkout", "--reason", "maintenance")
    until(lambda: site.raytx("list", "--state", "open", "--json").count("checkout"), 0)
    site.stop_replicas()
    assert site.entries() == [customers.started] * 2
    assert customers.failed == []
    assert site.services.sql("SELECT count(*) FROM pg_prepared_xacts") == 0
    site.raytx("audit")
