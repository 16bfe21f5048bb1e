"""One test for each rule of a web service with `stays_open`."""

import json
import sys
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from dataclasses import replace

import flask
import httpx2
import pytest

from databases.banks import ONCE, sql
from polling import WAIT_S, until
from postgres_storage.pgbouncer import pgbouncer
from raytx import Abort, DefiniteError, Refused, StepError
from raytx.actors.runtime.databases.postgres.connection import DatabaseConnection
from raytx.actors.runtime.databases.web import open_transaction, setup_check
from raytx.actors.runtime.databases.web.envelope import WebEndpoint
from raytx.rpc.http_connections import Signer
from raytx.testing.postgres_server import PostgresServer
from raytx_web import after_commit, envelope, reception
from web_services.web_banks import SECRET, Site, WebBank, WebBanksRig

OPEN = (
    "FROM pg_stat_activity WHERE application_name LIKE 'raytx:%' AND datname = current_database()"
)
CIPHER = "cryptography.hazmat.primitives.ciphers.aead"


@pytest.fixture
def rig(rig):
    for service in (rig.east, rig.west):
        service.stays_open = True
        service.connections_max = 4
    return rig


def add(web, amount, account=0, **options):
    return web.post(["accounts", account], json={"amount": amount}, **options).json()["balance"]


async def around(tx):
    """Write before and after the west bank's script `between`."""
    await tx.step("east.add", (0, 1), prepare_retry=ONCE)
    await tx.step("west.call", "between")
    return await tx.step("east.add", (0, 2))


def once(rig, action):
    def between(_web):
        rig.west.scripts["between"] = str
        action()

    rig.west.scripts["between"] = between


def assert_at_rest(rig):
    until(lambda: (sql(rig.urls[0], f"SELECT count(*) {OPEN}"), rig.prepared()), (0, [0, 0]))


@pytest.mark.parametrize("aborts", [0, 1])
def test_each_failure_undoes_only_its_own_writes_and_callbacks(rig, ops, aborts):
    @rig.site.plain.before_request
    def register():
        amount = (flask.request.get_json(silent=True) or {}).get("amount")
        after_commit(lambda: calls.append(amount))

    def failing_call(web):
        add(web, 2)
        with suppress(httpx2.HTTPStatusError):
            add(web, -500)

    async def busy(tx):
        await tx.step("east.add", (0, 1))
        await tx.step("east.call", "failing call")
        with suppress(StepError):
            await tx.step("east.call", "refusal")
        with suppress(Abort):
            async with tx.attempt():
                await tx.step("east.add", (0, 16))
                raise Abort("NO")
        seen.append(await tx.step("east.read", 0))
        await tx.step("east.add", (0, 32))
        if aborts:
            raise Abort("NO")

    calls = []
    seen = []
    rig.east.scripts["failing call"] = failing_call
    rig.east.scripts["refusal"] = lambda web: add(web, 4) and add(web, 8) and Refused("NO")
    assert rig.run(busy).committed != aborts
    rig.site.joined.close()
    assert (rig.balances()[0], calls) == ((100, []) if aborts else (135, [1, 2, 32]))
    assert set(seen) == {103}
    assert len(rig.site.envelopes) == 1
    assert ops.violations() == []
    assert not sql(rig.urls[0], "SELECT 1 FROM raytx_receipts WHERE identity LIKE '(next)%'")
    assert_at_rest(rig)


@pytest.mark.parametrize("is_first", [0, 1])
def test_an_undo_frees_its_rows_and_that_of_the_first_write_frees_the_worker(rig, is_first):
    async def hesitant(tx):
        await tx.step("east.read" if is_first else "east.add", 0 if is_first else (0, 1))
        with suppress(StepError):
            await tx.step("east.call", "refusal")
        await tx.step("west.call", "look", prepare_retry=ONCE)
        await tx.step("east.add", (0, 1))

    rig.east.scripts["refusal"] = lambda web: add(web, 1, 1) and Refused("NO")
    lock = "SELECT FROM accounts WHERE id = 1 FOR UPDATE NOWAIT"
    rig.west.scripts["look"] = lambda _: sql(rig.urls[0], lock)
    assert rig.run(hesitant).committed is True
    assert len(rig.site.names) == 1 + is_first


def test_a_later_call_needs_no_free_worker(rig):
    rig.east.base_url = rig.enter_context(Site(rig.urls[0], workers=1)).url
    assert rig.call(lambda web: [add(web, 1) for _ in range(30)][-1]).value == "130"


def test_a_post_that_only_reads_occupies_no_worker(rig):
    rig.site.plain.post("/search")(lambda: rig.site.plain.view_functions["read"](0))
    assert rig.call(lambda web: web.post("/search") and add(web, 1) and add(web, 1)).value == "102"
    assert len(rig.site.envelopes) == 2


@pytest.mark.parametrize("role", ["app", "finisher"])
def test_if_either_side_dies_the_rows_are_free_and_the_flow_runs_again(rig, role):
    def cut():
        sql(rig.urls[0], f"SELECT pg_terminate_backend(pid) {OPEN} AND usename = '{role}'")
        sql(rig.urls[0], "UPDATE accounts SET balance = balance + 10 WHERE id = 0")

    once(rig, cut)
    assert rig.run(around).value == 113
    assert rig.balances()[0] == 113
    assert_at_rest(rig)


def test_a_reply_for_another_claim_is_not_believed(rig, monkeypatch):
    def repeating(*given):
        monkeypatch.undo()
        for reply in replies(*given):
            yield from [reply] * 2

    replies = WebEndpoint.replies
    monkeypatch.setattr(WebEndpoint, "replies", repeating)
    seen = set()
    assert rig.call(lambda web: seen.add((add(web, 1), add(web, 2)))).committed
    assert seen == {(101, 103)}
    assert rig.balances()[0] == 103


def test_both_sides_may_be_behind_a_pooler_in_transaction_mode(rig):
    rig.west.scripts["between"] = str
    with (
        pgbouncer(rig.server, rig.urls[0], pool_mode="transaction") as pooled,
        Site(pooled) as site,
    ):
        rig.east.base_url = site.url
        rig.east.url = pooled
        handles = [rig.submit(around).applied() for _ in range(4)]
        assert {one.answer(WAIT_S).value for one in handles} == {103, 106, 109, 112}
        assert not sql(rig.urls[0], "SELECT 1 FROM pg_locks WHERE locktype = 'advisory'")
        rig.stop()


@pytest.mark.parametrize("fault", ["changed", "unsigned"])
def test_a_forged_row_runs_nothing(rig, monkeypatch, fault):
    def changed(connection, row):
        monkeypatch.undo()
        return connection.insertion(row._replace(steps=row.steps[:-1] + bytes([row.steps[-1] ^ 1])))

    def unsigned(_signer, *given):
        monkeypatch.undo()
        return Signer(SECRET.replace("c2Vj", "b3Ro")).headers(*given)

    bugs = {
        "changed": (DatabaseConnection, "insertion", changed),
        "unsigned": (Signer, "headers", unsigned),
    }
    once(rig, lambda: monkeypatch.setattr(*bugs[fault]))
    assert rig.run(around).value == 103
    assert len(rig.site.requests) == 3


def test_no_token_reaches_the_servers_files_or_its_log(postgres_installed, tmp_path):
    def script(web):
        web.headers["Authorization"] = "Bearer t0ps3cret"
        return [add(web, 1, headers={"X-Session": f"t0ps3cret{n}"}) for n in range(3)]

    options = {"log_statement": "all", "logging_collector": "on", "fsync": "off"}
    with PostgresServer(max_prepared_transactions="4", **options) as server:
        sql(server.url, "CREATE ROLE finisher LOGIN; CREATE ROLE app LOGIN IN ROLE finisher")
        with WebBanksRig(server, tmp_path / "data") as rig:
            rig.east.stays_open = True
            assert rig.call(script).committed
            server.sql("CHECKPOINT")
            files = {
                path: path.read_bytes() for path in server.directory.rglob("*") if path.is_file()
            }
            key = rig.site.envelopes[0]["open"]["key"].encode()
    with_rows = {part for path, data in files.items() if b"(next) " in data for part in path.parts}
    assert with_rows >= {"pg_wal", "log", "base"}
    hidden = (b"t0ps3cret", b"t0ps3cret".hex().encode(), key)
    assert [path for path, data in files.items() if any(one in data for one in hidden)] == []


def test_a_deadlock_over_workers_needs_no_timeout(rig):
    async def opposed(tx, direction):
        first, second = ("east", "west")[::direction]
        await tx.step(f"{first}.call", "meet")
        await tx.step(f"{second}.add", (1, 1))

    def meet(web):
        met.append(add(web, 1))
        until(lambda: len(met) > 1)

    met = []
    rig.deadline_ms = 50_000
    for service, url in zip((rig.east, rig.west), rig.urls, strict=True):
        service.base_url = rig.enter_context(Site(url, 1)).url
        service.scripts["meet"] = meet
        service.statement_timeout_ms = 60_000
        service.open_timeout_ms = 60_000
    handles = [rig.submit(opposed, direction) for direction in (1, -1)]
    assert all(handle.applied().answer(WAIT_S).committed for handle in handles)


def test_a_lack_of_workers_is_named(rig):
    rig.east.base_url = rig.enter_context(Site(rig.urls[0], 1)).url
    may_end = threading.Event()
    rig.west.scripts["between"] = lambda _: may_end.wait(WAIT_S)
    first = rig.submit(around)
    until(lambda: sql(rig.urls[0], f"SELECT count(*) {OPEN}"), 2)
    late = rig.submit(around, deadline_ms=3_000).outcome(WAIT_S)
    may_end.set()
    assert "no free worker" in late.message
    assert first.outcome(WAIT_S).committed is True
    assert_at_rest(rig)
    assert setup_check.warnings_of(rig.east)[0].found.endswith(
        "1 open flows, the app has no free worker"
    )


def test_a_buffering_proxy_is_named(rig):
    rig.site.faults += [lambda deliver: deliver()] * 3
    rig.east.lock_timeout_ms = 500
    rig.east.statement_timeout_ms = 1_000
    assert "a proxy buffers" in rig.call(lambda web: add(web, 1), prepare_retry=ONCE).message
    assert "a proxy buffers" in setup_check.mistakes_of(rig.east)[0].found
    assert rig.balances() == [100, 100]


def test_a_wsgi_middleware_that_cannot_stream_is_named(rig):
    def careless(environ, start):
        return rig.site.joined(environ, lambda *head: start(*head) and None)

    rig.site.faults.append(lambda deliver: deliver(careless))
    assert "put Join around" in rig.call(lambda web: add(web, 1)).message


def test_an_old_middleware_takes_one_write_and_is_named(rig, monkeypatch):
    def without_claim(deliver):
        *head, body = deliver()
        return *head, json.dumps(json.loads(body) | {"claim": 0}).encode()

    monkeypatch.setattr(reception, "parse", lambda body: replace(envelope.parse(body), open=None))
    rig.site.faults += [without_claim] * 4
    assert rig.call(lambda web: add(web, 1)).committed
    outcome = rig.call(lambda web: add(web, 1) + add(web, 1))
    assert "does not support `stays_open`" in outcome.message
    assert "does not support `stays_open`" in setup_check.mistakes_of(rig.east)[0].found
    assert rig.balances() == [101, 100]
    assert rig.prepared() == [0, 0]


def test_the_second_expiry_aborts(rig):
    worker = f"SELECT count(*) {OPEN} AND usename = 'app'"
    rig.east.open_timeout_ms = 50
    rig.west.scripts["between"] = lambda _: until(lambda: sql(rig.urls[0], worker), 0)
    outcome = rig.run(around)
    assert outcome.code == "E_TIMEOUT"
    assert "open_timeout_ms" in outcome.message
    assert len(rig.site.envelopes) == 2
    assert rig.balances() == [100, 100]


def test_a_transaction_that_cannot_be_prepared_fails_at_the_seal(rig):
    @rig.site.plain.post("/notify")
    def notify():
        with rig.site.engine.begin() as db:
            return str(db.exec_driver_sql("NOTIFY everybody"))

    outcome = rig.call(lambda web: add(web, 1) and web.post("/notify"))
    assert outcome.code == "E_SERVICE_DEFINITION"
    assert "NOTIFY" in outcome.message
    assert_at_rest(rig)


@pytest.mark.parametrize(
    ("value", "code"), [("\n", "E_INVALID_INPUT"), ("x" * 5_000_000, "E_TOO_LARGE")], ids=len
)
def test_a_flow_survives_a_later_call_that_is_rejected(rig, value, code):
    async def tolerant(tx):
        await tx.step("east.add", (0, 1))
        try:
            await tx.step("east.call", "bad")
        except StepError as error:
            return error.code

    rig.east.scripts["bad"] = lambda web: add(web, 1, headers={"X-Note": value})
    assert rig.run(tolerant).value == code
    assert rig.balances()[0] == 101


def test_cookies_last_for_one_flow_and_are_undone_with_their_step(rig):
    rig.site.plain.get("/jar")(lambda: (dict(flask.request.cookies), dict(flask.request.args)))
    rig.east.connections_max = 1
    scripts = rig.east.scripts
    scripts["a"] = lambda web: web.get("/jar?Set-Cookie=a=1").json()
    scripts["b"] = lambda web: web.get("/jar?Set-Cookie=b=1") and Refused("NO")

    async def visit(tx):
        first = await tx.step("east.call", "a")
        with suppress(StepError):
            await tx.step("east.call", "b")
        return [first, await tx.step("east.call", "a")]

    assert [rig.run(visit).value for _ in range(2)] == [["{}", "{'a': '1'}"]] * 2


def test_a_cached_answer_to_an_undone_call_fails_the_step(rig):
    async def hesitant(tx):
        await tx.step("east.add", (0, 1))
        with suppress(Abort):
            async with tx.attempt():
                await tx.step("east.call", "keyed")
                raise Abort("NO")
        await tx.step("east.call", "keyed")

    rig.site.plain.before_request(lambda: {"balance": 0} if len(rig.site.seen) == 3 else None)
    rig.east.scripts["keyed"] = lambda web: add(web, 1, headers={"Idempotency-Key": "k"})
    assert "Idempotency-Key" in rig.run(hesitant).message


def test_a_stalled_flow_gives_way_to_an_ordinary_request(rig):
    with ThreadPoolExecutor() as pool:
        rig.west.scripts["between"] = lambda web: web.post("/status/503")
        handle = rig.submit(around)
        until(lambda: rig.sites[1].seen)
        pool.submit(sql, rig.urls[0], "UPDATE accounts SET balance = 0").result(20)
    rig.west.scripts["between"] = str
    assert handle.outcome(WAIT_S).value == 3


@pytest.mark.parametrize("package", ["raytx", "raytx-web"])
def test_a_missing_extra_is_named_before_anything_runs(rig, monkeypatch, package):
    monkeypatch.setitem(sys.modules, CIPHER, None)
    if package == "raytx-web":
        monkeypatch.setattr(open_transaction, "_cipher", lambda: None)
    assert f"'{package}[stays-open]'" in rig.call(lambda web: add(web, 1)).message
    assert f"'{package}[stays-open]'" in setup_check.mistakes_of(rig.east)[0].found
    assert rig.site.requests == []


@pytest.mark.parametrize(
    ("given", "field"),
    [
        ({}, "connections_max"),
        ({"stays_open": 1}, "stays_open"),
        ({"connections_max": 16, "open_timeout_ms": 0}, "open_timeout_ms"),
    ],
)
def test_the_settings_are_checked(given, field):
    with pytest.raises(DefiniteError, match=field):
        type("Bank", (WebBank,), {"stays_open": True, **given})("bank", None, None)
