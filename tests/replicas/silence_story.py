"""Silences each kind of connection of two replicas in turn, under load.

Run it by name, with -s to see how long the orders have paused.
"""

import threading
import time
from contextlib import ExitStack, suppress
from itertools import count
from urllib.parse import urlsplit

import httpx2
import pytest
from psycopg.conninfo import conninfo_to_dict

from databases.banks import new_database, sql
from manual import ROOT
from polling import until
from raytx import RaytxError, __version__, connect
from raytx.actors.runtime.databases.mysql.options import options_of
from raytx.loadgen.chaos.ray_cluster import free_port
from raytx.testing.postgres_server import PostgresServer
from release.envelopes import banks_server
from replicas.programs import PATIENCE_S, Program, WebTier, path_of, say
from silencing_proxy import SilencingProxy, socket_of
from web_services.web_banks import SECRET

TABLE = "CREATE TABLE entries (number int PRIMARY KEY)"
ENTRIES = f"{TABLE}; GRANT ALL ON entries TO app; GRANT CREATE ON SCHEMA public TO finisher"
CUSTOMERS = 3
# Some silences hold up no order at once. This is long enough for the lease to expire.
WATCH_S = 10


class ProxiedSite(ExitStack):
    def start(self, folder, mysql):
        self.folder = folder
        self.numbers = count()
        self.http = self.enter_context(httpx2.Client(trust_env=False, timeout=PATIENCE_S))
        self.paths = {__version__: path_of(ROOT)}
        server = self.enter_context(PostgresServer(fsync="off"))
        server.sql(TABLE)
        services = self.enter_context(banks_server())
        bank, books = (new_database(services, ENTRIES) for _ in range(2))
        wallet = new_database(mysql, TABLE)
        self.databases = [server.url, bank, books, wallet]

        web_app = WebTier(self, "bank")
        self.store = self._proxy(socket_of(server))
        self.books, self.bank, self.middleware = map(self._proxy, [socket_of(services)] * 3)
        self.wallet = self._proxy(mysql.socket)
        self.web = self._proxy(urlsplit(web_app.url).port)
        self.gateways = [self._proxy(free_port("127.0.0.1")) for _ in range(2)]
        of_app = self.middleware.postgres_url(_name_of(bank), "app")
        of_wallet = options_of("wallet", wallet)["dbname"]
        self.variables = {
            "RAYTX_DATA": self.store.postgres_url(),
            "BANK_URL": of_app.replace("postgresql:", "postgresql+psycopg:"),
            "RAYTX_BANK_URL": self.bank.postgres_url(_name_of(bank), "finisher"),
            "RAYTX_BANK_BASE_URL": f"http://127.0.0.1:{self.web.port}",
            "RAYTX_BANK_SECRET": SECRET,
            "RAYTX_BOOKS_URL": self.books.postgres_url(_name_of(books)),
            "RAYTX_WALLET_URL": f"mysql://root@127.0.0.1:{self.wallet.port}/{of_wallet}",
        }
        web_app.deploy(__version__)
        self._replicas = {}
        return self

    def await_replicas(self):
        """Start the replicas that are missing, as a service manager would; return their number."""
        started = 0
        for gateway in self.gateways:
            replica = self._replicas.get(gateway)
            if replica is None or replica.process.poll() is not None:
                self._replicas[gateway] = self._start_replica(gateway)
                started += 1
            until(lambda gateway=gateway: self._probe(gateway) in ("active", "standby"))
        return started

    def raytx(self, *words):
        command = Program(self, words[0], ["raytx.cli.main", *words], self.paths[__version__])
        assert command.process.wait(PATIENCE_S) == 0, command.output

    def kinds(self):
        """Map each kind of connection to its proxies, and to the name in its greeting."""
        own_databases = [self.books, self.bank, self.middleware, self.wallet]
        return {
            "the log": ([self.store], "raytx/log"),
            "the services' stores": ([self.store], "raytx/service"),
            "the lease, the election and the client's readers": ([self.store], "raytx/reader"),
            "the presence": ([self.store], "raytx/replica"),
            "a DatabaseService on PostgreSQL": ([self.books], ""),
            "a DatabaseService on MySQL": ([self.wallet], ""),
            "a WebService's database": ([self.bank], ""),
            "a WebService's HTTP": ([self.web], ""),
            "the middleware": ([self.middleware], ""),
            "the gateway": (self.gateways, ""),
            "everything": ([self.store, *own_databases, self.web, *self.gateways], ""),
        }

    def _proxy(self, target):
        return self.enter_context(SilencingProxy(target))

    def _start_replica(self, gateway):
        command = ["raytx.cli.main", "up", "--foreground", "--app", "proxied_shop:app"]
        command += ["--listen", f"127.0.0.1:{gateway.target}", "--no-inherit"]
        command += ["--advertise", f"127.0.0.1:{gateway.port}"]
        return Program(self, "replica", command, self.paths[__version__])

    def _probe(self, gateway):
        replica = self._replicas[gateway]
        assert replica.process.poll() is None, replica.output
        with suppress(httpx2.TransportError):
            return self.http.get(f"http://127.0.0.1:{gateway.target}/ready").text.strip()
        return "starting"


def _name_of(url):
    return conninfo_to_dict(url)["dbname"]


class Orders(ExitStack):
    """A few customers, each of whom places one order after the other, and repeats it if need be."""

    def __init__(self, client):
        super().__init__()
        self._client = client
        self._numbers = count()
        self._has_ended = threading.Event()
        # When each committed order was placed, and when it had been applied.
        self.committed = {}
        for _ in range(CUSTOMERS):
            customer = threading.Thread(target=self._place, daemon=True)
            customer.start()
            self.callback(customer.join, PATIENCE_S)
        self.callback(self._has_ended.set)

    def longest_wait_s(self, since_s):
        """Wait until later orders commit, and return the longest time that one has taken."""

        def later():
            return [one for one in self.committed.copy().values() if one[0] > since_s + WATCH_S]

        until(lambda: len(later()) >= 3 * CUSTOMERS)
        times = self.committed.copy().values()
        return max(ended_s - began_s for began_s, ended_s in times if ended_s > since_s)

    def _place(self):
        began_s = 0.0
        while not self._has_ended.wait(0.2):
            number = next(self._numbers)
            began_s = began_s or time.monotonic()
            if self._commits(number):
                self.committed[number] = began_s, time.monotonic()
                began_s = 0.0

    def _commits(self, number):
        while True:
            with suppress(RaytxError):
                handle = self._client.submit("checkout", {"number": number}, key=str(number))
                return handle.applied().answer(PATIENCE_S).committed
            time.sleep(0.2)


@pytest.fixture
def site(postgres_installed, mysql, tmp_path):
    with ProxiedSite() as made:
        yield made.start(tmp_path, mysql)


def test_orders_resume_after_each_silence_and_the_audit_passes(site):
    site.await_replicas()
    with connect(site.variables["RAYTX_DATA"], start=False) as client, Orders(client) as orders:
        until(lambda: len(orders.committed) > CUSTOMERS)
        for drops in (True, False):
            for kind, (proxies, name) in site.kinds().items():
                until(lambda: any(one.open_links(name) for one in proxies))  # noqa: B023
                since_s = time.monotonic()
                for proxy in proxies:
                    proxy.silence(name, drops_sessions=drops)
                waited_s = orders.longest_wait_s(since_s)
                how = "dropped" if drops else "still open"
                say(f"{kind}, {how}: {waited_s:.1f} s, {site.await_replicas()} replicas restarted")

    site.raytx("audit")
    for url in site.databases:
        totals = [sql(url, f"SELECT {total} FROM entries") for total in ("count(*)", "sum(number)")]
        assert totals == [len(orders.committed), sum(orders.committed)]
