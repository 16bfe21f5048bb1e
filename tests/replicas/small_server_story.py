"""The tutorial's app commits a burst on a server with few connections, through a kill.

Run it with `pytest -s tests/replicas/small_server_story.py`. The app has a standby, and a web app
holds five of the connections. The limit is either the role's, or that of a pool in session mode.
"""

# ruff: noqa: T201 - with -s, the story shows what it has covered

import json
import re
import signal
import subprocess
import sys
import threading
import time
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager

import httpx2
import psycopg
import pytest

from child_processes import ChildProcess
from manual import TUTORIAL
from manual_reader import Reader
from manual_shell import Shell
from polling import WAIT_S, until
from postgres_storage.pgbouncer import pgbouncer
from raytx.testing.postgres_server import PostgresServer
from signals import send_signal

pytestmark = pytest.mark.needs_ray

ORDERS = 500
WEB_CONNECTIONS = 5
ROLE_LIMIT = 22
POOL_SIZE = 20
SESSIONS = "SELECT application_name FROM pg_stat_activity WHERE datname = 'shop'"
BURST = f"""
import os
from collections import Counter
from raytx import connect
from shop.app import approval, buy, example

with connect(os.environ["RAYTX_DATA"], start=False) as client:
    orders = [example(n) for n in range({ORDERS})]
    handles = [client.submit(buy, one, key=one.id, deadline_ms={WAIT_S}_000) for one in orders]
    for handle in handles:
        handle.waiting().answer()
    for sent in [client.signal(approval, True, key=order.id) for order in orders]:
        sent.answer()
    print(dict(Counter(str(handle.applied().answer().status) for handle in handles)))
"""


class SmallShop(ExitStack):
    """The project with which the tutorial ends."""

    def __init__(self, folder, server, url):
        super().__init__()
        self.server = server
        self.shell = self.enter_context(Shell(folder, has_examples=False))
        self.shell.environment |= {"RAYTX_DATA": url, "RAYTX_STORE_URL": url}
        self._write_project(folder)
        self.web_app = [self.enter_context(psycopg.connect(url)) for _ in range(WEB_CONNECTIONS)]
        schema = (self.shell.folder / "store.sql").read_text()
        self.web_app[0].execute(f"{schema}; UPDATE stock SET count = {ORDERS}")
        for connection in self.web_app:
            connection.execute("SELECT")
            connection.commit()

    def value(self, query):
        (value,) = self.web_app[0].execute(query).fetchone()
        self.web_app[0].commit()
        return value

    def start(self, *command):
        file = self.shell.folder / f"{time.monotonic()}.txt"
        with file.open("w") as output:
            process = ChildProcess(
                command,
                cwd=self.shell.folder,
                env=self.shell.environment,
                stdout=output,
                stderr=subprocess.STDOUT,
            )
        self.enter_context(process)
        self.callback(process.terminate)
        process.printed = file.read_text
        return process

    def add_instance(self, role):
        address = f"127.0.0.1:{self.shell.new_port()}"
        instance = self.start("raytx", "up", "--in-process", "--listen", address)
        until(lambda: (role, address) in self.instances() or instance.poll() is not None)
        assert instance.poll() is None, instance.printed()
        return instance

    def instances(self):
        return {tuple(name.split()[1:]) for name in self.sessions() if name.count(" ") == 2}

    def sessions(self):
        with psycopg.connect(self.server.url) as admin:
            return [name for (name,) in admin.execute(SESSIONS)]

    @contextmanager
    def asking_for_the_status(self):
        """Run `raytx status` again and again. Every run must have read the database."""

        def ask():
            times_s = []
            while not stop.is_set():
                began_s = time.monotonic()
                printed = self.shell.run("raytx status --json 2>errors.txt || true")
                assert printed, (self.shell.folder / "errors.txt").read_text()
                assert json.loads(printed)["actors"], printed
                assert "the database is unavailable" not in printed, printed
                times_s.append(time.monotonic() - began_s)
            return times_s

        stop = threading.Event()
        with ThreadPoolExecutor(1) as pool:
            asking = pool.submit(ask)
            try:
                yield
            finally:
                stop.set()
            times_s = asking.result()
        print(f"raytx status answered {len(times_s)} times, within {max(times_s):.1f} s")

    def _write_project(self, folder):
        reader = Reader(self.shell, folder)
        reader.type("raytx new shop && cd shop", "")
        for language, block in re.findall(r"(?ms)^```(\w*)\n(.*?)^```$", TUTORIAL):
            if language != "console":
                reader.follow(language, block)


@pytest.fixture(params=["role limit", "session pool"])
def shop(request, postgres_installed, tmp_path):
    with ExitStack() as stack:
        server = stack.enter_context(PostgresServer(fsync="off"))
        server.sql(f"CREATE ROLE shop LOGIN CONNECTION LIMIT {ROLE_LIMIT}")
        server.sql("CREATE DATABASE shop OWNER shop")
        url = server.url.replace("//postgres@", "//shop@").replace("/postgres?", "/shop?")
        if request.param == "session pool":
            pool = pgbouncer(server, url, pool_mode="session", default_pool_size=POOL_SIZE)
            url = stack.enter_context(pool)
        yield stack.enter_context(SmallShop(tmp_path, server, url))


def test_a_burst_commits_through_a_kill_and_the_status_always_answers(shop):
    active = shop.add_instance("active")
    standby = shop.add_instance("standby")
    print(f"\nsessions before the burst: {dict(Counter(shop.sessions()))}")
    with shop.asking_for_the_status():
        burst = shop.start(sys.executable, "-c", BURST)
        until(lambda: shop.value("SELECT count FROM stock") < ORDERS * 2 // 3 or burst.poll())
        print(f"sessions in the burst: {dict(Counter(shop.sessions()))}")
        send_signal(active, signal.SIGKILL)
        left = shop.value("SELECT count FROM stock")
        assert burst.wait(WAIT_S) == 0, burst.printed()
    print(f"{left} orders were open at the kill; the standby printed:\n{standby.printed()}")
    assert left > 0
    assert burst.printed().splitlines()[-1] == f"{{'COMMITTED': {ORDERS}}}"
    assert shop.value("SELECT count FROM stock") == 0
    assert shop.value("SELECT count(*) FROM orders WHERE status = 'ACCEPTED'") == ORDERS
    assert "connections_short" in active.printed()
    assert "raytx can need" in active.printed() or "port=" in shop.shell.environment["RAYTX_DATA"]


@pytest.mark.parametrize("shop", ["role limit"], indirect=True)
def test_a_standby_without_a_connection_for_flows_does_not_report_that_it_serves(shop):
    with psycopg.connect(shop.server.url.replace("/postgres?", "/shop?")) as admin:
        admin.execute("REVOKE EXECUTE ON FUNCTION pg_terminate_backend FROM PUBLIC")
    active = shop.add_instance("active")
    standby = shop.add_instance("standby")
    send_signal(active, signal.SIGSTOP)
    try:
        time.sleep(1)
        # This leaves room for the log, the two stores and at most one other connection.
        shop.server.sql(f"ALTER ROLE shop CONNECTION LIMIT {len(shop.sessions()) + 4}")
        until(lambda: "replica_starved" in standby.printed() or standby.poll() is not None)
        print(standby.printed())
        assert "sessions_kept" in standby.printed()
        assert " serving" not in standby.printed()
        ready = httpx2.get(f"http://{standby.args[-1]}/ready", trust_env=False)
        assert ready.status_code == 503
    finally:
        send_signal(active, signal.SIGKILL)
    until(lambda: " serving" in standby.printed())
    assert httpx2.get(f"http://{standby.args[-1]}/ready", trust_env=False).is_success
