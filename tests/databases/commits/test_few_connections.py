"""A service fits a server or a pool with few connections, and keeps those it cannot replace."""

import threading
import time
from contextlib import ExitStack
from itertools import count

import psycopg
import pytest
from sqlalchemy import create_engine, event

from databases.banks import ONCE, Bank, sql
from databases.dialects import OnMysql
from databases.local_workers import add_workers
from polling import WAIT_S, until
from postgres_storage.pgbouncer import pgbouncer
from raytx.actors.runtime.databases.lanes import threads
from raytx.actors.runtime.databases.lanes.logins import Logins
from raytx.actors.runtime.databases.protocol import room
from raytx.deploy.databases.connection_need import Instances, connection_warnings
from raytx.storage.engines import place_at

# One watches the database. Another finishes transactions, once that has been needed.
OWN_CONNECTIONS = 2
ROLES = (f"small{number}" for number in count())


class SmallServer:
    """Gives the east bank a role of its own."""

    def __init__(self, rig, limit):
        self.rig = rig
        self.role = next(ROLES)
        self.is_mysql = isinstance(rig.dialect, OnMysql)
        self._admin = rig.urls[0]
        if self.is_mysql:
            self._run(f"CREATE USER {self.role} WITH MAX_USER_CONNECTIONS {limit}")
            self._run(f"GRANT ALL ON *.* TO {self.role}")
        else:
            self._run(f"CREATE ROLE {self.role} LOGIN CONNECTION LIMIT {limit}")
            self._run("GRANT ALL ON accounts TO public; GRANT ALL ON SCHEMA public TO public")
        self.url = self._admin.replace(
            "//root@" if self.is_mysql else "//postgres@", f"//{self.role}@"
        )
        rig.east.url = self.url

    def sessions(self):
        table = "information_schema.processlist WHERE user" if self.is_mysql else None
        table = table or "pg_stat_activity WHERE usename"
        return self._run(f"SELECT count(*) FROM {table} = '{self.role}'")

    def allow_logins(self, *, are_allowed):
        if self.is_mysql:
            self._run(f"ALTER USER {self.role} ACCOUNT {'UNLOCK' if are_allowed else 'LOCK'}")
        else:
            self._run(f"ALTER ROLE {self.role} {'LOGIN' if are_allowed else 'NOLOGIN'}")

    def _run(self, statement):
        return sql(self._admin, statement)


class Gate(Bank):
    """Its step ends once enough others are running at the same time."""

    together = threading.Barrier(1)

    def transact_meet(self, db: psycopg.Connection, request: None) -> None:
        self.together.wait(WAIT_S)


def burst(rig, orders=40, sleep_s=0.05):
    """Every order has a single attempt, and must commit."""
    sleep = "SLEEP" if isinstance(rig.dialect, OnMysql) else "pg_sleep"

    async def order(tx):
        await tx.step("east.run", [f"SELECT {sleep}({sleep_s})"], prepare_retry=ONCE)

    handles = [rig.submit(order).applied() for _ in range(orders)]
    assert {handle.answer(WAIT_S).message for handle in handles} == {""}


def meet(rig, flows):
    async def order(tx):
        await tx.step("east.meet", None, prepare_retry=ONCE)

    Gate.together = threading.Barrier(flows)
    handles = [rig.submit(order).applied() for _ in range(flows)]
    assert {handle.answer(WAIT_S).message for handle in handles} == {""}


def warnings_of(ops):
    return ops.command("status", as_json=False)


@pytest.fixture
def quick_closing(monkeypatch):
    monkeypatch.setattr(threads, "IDLE_S", 0.2)
    # A login's proof must last until the next look, which is when the connections are closed.
    monkeypatch.setattr("raytx.actors.runtime.databases.lanes.logins.PROOF_S", 4 * threads.LOOK_S)


@pytest.fixture(params=[0, 3], ids=["alone", "workers"])
def workers(request, monkeypatch):
    add_workers(monkeypatch, request.param)
    return request.param


@pytest.mark.each_dialect
def test_idle_connections_close_except_for_one_lane_and_one_query(rig, quick_closing):
    server = SmallServer(rig, 50)
    burst(rig)
    sleep = "SELECT SLEEP(0.2)" if server.is_mysql else "SELECT pg_sleep(0.2)"
    for query in [rig.client.query(rig.east.query_run, sleep) for _ in range(4)]:
        query.answer()
    until(lambda: server.sessions() <= 2 + OWN_CONNECTIONS)
    assert server.sessions() >= 3
    burst(rig)


@pytest.mark.each_dialect
@pytest.mark.parametrize("is_chosen", [False, True])
def test_a_full_server_costs_no_attempt_and_gets_its_reserve_back(rig, is_chosen, workers):
    server = SmallServer(rig, 11)
    if is_chosen:
        rig.east.connections_max = 16
    burst(rig, orders=80)
    until(lambda: server.sessions() <= 11 - room.RESERVE)


def test_a_step_waits_while_other_programs_have_all_connections(rig, ops):
    async def order(tx):
        await tx.step("east.add", (0, 1), prepare_retry=ONCE)

    server = SmallServer(rig, 30)
    assert rig.client
    until(server.sessions, 1)
    sql(rig.urls[0], f"ALTER ROLE {server.role} CONNECTION LIMIT 1")
    handle = rig.submit(order)
    until(lambda: "has too few connections" in warnings_of(ops))
    sql(rig.urls[0], f"ALTER ROLE {server.role} CONNECTION LIMIT 2")
    assert handle.outcome(WAIT_S).committed


def test_the_lanes_make_room_when_other_programs_take_the_reserve(rig):
    rig.east = Gate("east", None)
    server = SmallServer(rig, 15)
    meet(rig, 10)
    with ExitStack() as programs:
        for _ in range(2):
            until(lambda: server.sessions() == 15 - room.RESERVE)
            for _ in range(room.RESERVE):
                programs.enter_context(psycopg.connect(server.url))
        burst(rig)


def test_a_chosen_number_of_flows_may_use_the_reserve(rig):
    rig.east = Gate("east", None)
    rig.east.connections_max = 8
    SmallServer(rig, 9)
    meet(rig, 8)


def test_queries_share_a_connection_if_there_is_no_room_for_more(rig):
    SmallServer(rig, 3)
    burst(rig, orders=1)
    queries = [rig.client.query(rig.east.query_run, "SELECT pg_sleep(0.05)") for _ in range(12)]
    assert {query.answer() for query in queries} == {""}


@pytest.mark.each_dialect
def test_refused_logins_close_no_connection_and_the_status_says_why(rig, ops, monkeypatch, workers):
    server = SmallServer(rig, 50)
    burst(rig, orders=4, sleep_s=0.5)
    server.allow_logins(are_allowed=False)
    before = server.sessions()
    monkeypatch.setattr("raytx.actors.runtime.databases.lanes.logins.PROOF_S", 0)
    monkeypatch.setattr(threads, "IDLE_S", 0)
    until(lambda: "service east cannot open new connections" in warnings_of(ops))
    burst(rig)
    assert server.sessions() >= before > 1 + OWN_CONNECTIONS
    monkeypatch.setattr("raytx.actors.runtime.databases.lanes.logins.PROOF_S", 1)
    server.allow_logins(are_allowed=True)
    until(lambda: server.sessions() <= max(workers, 1) + OWN_CONNECTIONS)
    until(lambda: "cannot open" not in warnings_of(ops))


@pytest.mark.parametrize("size", [6, 18], ids=["too small", "filled exactly"])
def test_a_session_pool_stalls_no_order_and_keeps_room_for_a_command(rig, size, workers):
    stop = threading.Event()

    def keep_busy():
        while not stop.is_set():
            burst(rig, sleep_s=0.2)

    with pgbouncer(rig.server, rig.urls[0], pool_mode="session", default_pool_size=size) as url:
        rig.east.url = url
        burst(rig, sleep_s=0.2)
        load = threading.Thread(target=keep_busy)
        load.start()
        try:
            assert sql(url, "SELECT 1") == 1
        finally:
            stop.set()
            load.join()
        rig.stop()


def test_a_paused_pooler_leaves_no_shortage_behind(rig, ops, monkeypatch):
    async def order(tx):
        await tx.step("east.meet", None, prepare_retry=ONCE)

    def succeed_late(logins, lane, note_success=Logins.note_success):
        """The survey that ends the pause may return before the logins that were queued."""
        time.sleep(0.3)
        note_success(logins, lane)

    monkeypatch.setattr(Logins, "note_success", succeed_late)
    monkeypatch.setattr(room, "SHORTAGE_MS", 2 * WAIT_S * 1_000)
    Gate.together = threading.Barrier(8)
    with (
        pgbouncer(rig.server, rig.urls[0], pool_mode="transaction", admin_users="postgres") as url,
        psycopg.connect(url, dbname="pgbouncer") as console,
    ):
        rig.east = Gate("east", url)
        burst(rig, orders=1)
        console.pgconn.exec_(b"PAUSE")
        handles = [rig.submit(order).applied() for _ in range(8)]
        until(lambda: "has not answered for" in warnings_of(ops))
        console.pgconn.exec_(b"RESUME")
        assert {handle.answer(WAIT_S).message for handle in handles} == {""}
        rig.stop()


def test_behind_a_pooler_the_apps_code_connects_in_the_thread_that_runs_its_steps(rig):
    seen = []

    def connect():
        seen.append(("connects", threading.get_ident()))
        return psycopg.connect(url)

    class OnEngine(Bank):
        engine = create_engine("postgresql+psycopg://", creator=connect)

        def transact_note(self, db: psycopg.Connection, request: None) -> None:
            seen.append(("runs", threading.get_ident()))
            db.execute("SELECT pg_sleep(0.1)")

    async def order(tx):
        await tx.step("east.note", None, prepare_retry=ONCE)

    event.listen(
        OnEngine.engine, "connect", lambda *_: seen.append(("listens", threading.get_ident()))
    )
    with pgbouncer(rig.server, rig.urls[0], pool_mode="session", default_pool_size=6) as url:
        rig.east = OnEngine("east", None)
        handles = [rig.submit(order).applied() for _ in range(30)]
        assert {handle.answer(WAIT_S).message for handle in handles} == {""}
        rig.stop()
    for what, thread in seen:
        assert what != "runs" or {("connects", thread), ("listens", thread)} <= set(seen)


def test_the_need_is_added_up_for_each_limit(rig):
    SmallServer(rig, 21)
    (warning,) = connection_warnings(place_at(rig.data), rig.app, Instances())
    assert "has a limit of 21, and raytx can need 22: 22 for service east;" in warning
    assert "ALTER ROLE small" in warning
    rig.east.queries_max = 3
    assert connection_warnings(place_at(rig.data), rig.app, Instances()) == []


def test_the_need_includes_the_data_and_its_standbys(rig):
    server = SmallServer(rig, 35)
    place = place_at(server.url)
    assert connection_warnings(place, rig.app, Instances()) == []
    (warning,) = connection_warnings(place, rig.app, Instances(standbys=2))
    assert "8 for its own data + 6 for 2 standbys + 4 for a command and a client" in warning
