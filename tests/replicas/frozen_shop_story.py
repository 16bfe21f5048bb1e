"""The manual's shop is frozen in the middle of a burst, on a server with few connections.

Run it with `pytest -s tests/replicas/frozen_shop_story.py`. The limit is either the role's, or that
of a pool in session mode.
"""

# ruff: noqa: T201 - with -s, the story shows what it has covered

import json
import shutil
import signal
import time
from collections import Counter
from concurrent.futures import ThreadPoolExecutor

import psutil
import psycopg
import pytest

from manual import ROOT
from manual_shell import Shell
from polling import WAIT_S, until
from postgres_storage.pgbouncer import pgbouncer
from providers.shop_provider import ShopProvider
from raytx.testing.postgres_server import PostgresServer
from shop_containers import Container
from signals import send_signal

pytestmark = pytest.mark.needs_ray

ORDERS = 400
BUYERS = 24
ROLE_LIMIT = 22
POOL_SIZE = 20
TAKEOVER_S_MAX = 10
SESSIONS = "SELECT application_name FROM pg_stat_activity WHERE datname = 'shop' AND usename = %s"


class FrozenShop:
    def __init__(self, shell, *, is_pooled):
        self.shell = shell
        self.provider = shell.enter_context(ShopProvider())
        server = shell.enter_context(PostgresServer(fsync="off"))
        server.sql(f"CREATE ROLE shop LOGIN CONNECTION LIMIT {ROLE_LIMIT}")
        server.sql("CREATE DATABASE shop OWNER shop")
        server.sql("CREATE ROLE observer LOGIN SUPERUSER")
        direct = server.url.replace("/postgres?", "/shop?")
        url = direct.replace("//postgres@", "//shop@")
        # The test's pooler logs in as postgres.
        self.role = "postgres" if is_pooled else "shop"
        if is_pooled:
            pool = pgbouncer(server, url, pool_mode="session", default_pool_size=POOL_SIZE)
            url = shell.enter_context(pool)
        shell.environment |= {
            "DATABASE_URL": url,
            "RAYTX_DATA": url,
            "PROVIDER_URL": self.provider.url,
        }
        shell.run("alembic upgrade head")
        observer = psycopg.connect(direct.replace("//postgres@", "//observer@"), autocommit=True)
        self.db = shell.enter_context(observer)
        self.db.execute("UPDATE products SET stock = %s", [ORDERS])
        self.containers = [Container(shell, "./start.sh 127.0.0.1") for _ in range(2)]
        until(lambda: {one.role() for one in self.containers}, {"active", "standby"})
        self.containers.sort(key=Container.role)

    def orders(self):
        return self.db.execute("SELECT count(*) FROM orders").fetchone()[0]

    def sessions(self):
        names = (name for (name,) in self.db.execute(SESSIONS, [self.role]))
        return dict(Counter(name.partition(":")[0] for name in names))

    def check_commands(self):
        assert json.loads(self.shell.run("raytx status --json || true"))["actors"]
        assert json.loads(self.shell.run("raytx audit --json"))["ok"]


@pytest.fixture(params=["role limit", "session pool"])
def shop(request, postgres_installed, tmp_path):
    shutil.copytree(ROOT / "docs/examples/shop", tmp_path / "shop")
    with Shell(tmp_path / "shop", has_examples=False) as shell:
        yield FrozenShop(shell, is_pooled=request.param == "session pool")


def instance_of(container):
    children = psutil.Process(container.process.pid).children()
    return next(child for child in children if "up" in child.cmdline())


@pytest.mark.parametrize("frozen_part", ["instance", "container"])
def test_the_standby_takes_over_and_the_books_stay_exact(shop, frozen_part):
    active, standby = shop.containers
    shop.check_commands()
    is_whole = frozen_part == "container"
    frozen = active.process if is_whole else instance_of(active)
    # A load balancer would stop sending requests to a frozen container.
    web_servers = [standby] if is_whole else shop.containers

    def place(number):
        return web_servers[number % len(web_servers)].place(f"o{number}")

    with ThreadPoolExecutor(BUYERS) as buyers:
        codes = buyers.map(place, range(ORDERS))
        until(lambda: shop.orders() >= ORDERS // 4)
        send_signal(frozen, signal.SIGSTOP, to_group=is_whole)
        try:
            frozen_s = time.monotonic()
            print(f"\nsessions at the freeze: {shop.sessions()}")
            time.sleep(1)
            before = shop.orders()
            assert before < ORDERS
            until(lambda: shop.orders() > before)
            pause_s = time.monotonic() - frozen_s
            print(f"orders committed again after {pause_s:.1f} s")
            shop.check_commands()
            refusals = Counter(codes)
            shop.check_commands()
            print(f"sessions after the burst: {shop.sessions()}")
        finally:
            send_signal(frozen, signal.SIGCONT, to_group=is_whole)
    active.process.wait(WAIT_S)
    print(
        *(line for line in standby.output.read_text().splitlines() if "HTTP/" not in line), sep="\n"
    )
    assert pause_s < TAKEOVER_S_MAX
    placed = shop.db.execute("SELECT id FROM orders").fetchall()
    assert len(placed) == refusals[""] == ORDERS
    assert shop.db.execute("SELECT stock FROM products").fetchone() == (0,)

    def held():
        return [(card,) for card, state, _ in shop.provider.books() if state == "held"]

    until(held, sorted(placed))
    until(lambda: len(shop.provider.mails), ORDERS)
    shop.check_commands()
