"""On a real server, each `SqlService` step changes the app's tables exactly once."""

from __future__ import annotations

import itertools
import os
import random
import subprocess
import sys
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, suppress
from decimal import Decimal
from typing import Any

import psycopg
import pytest
from psycopg.rows import dict_row

from manual import ROOT
from polling import WAIT_S
from postgres_storage.cutting_proxy import TO_CLIENT, TO_SERVER, proxy_before
from postgres_storage.scripted_sql_service import (
    ACK,
    ERROR,
    NO,
    NOW_MS,
    YES,
    Database,
    Done,
    Scripted,
    work,
)
from raytx import DefiniteError, FaultSettings, NotYet, Refused, ServiceAudit
from raytx.actors.runtime.handlers import invocation
from raytx.app_code.time_limit import TookTooLongError
from raytx.deploy.supervisor.deployment import start_deployment
from raytx.limits import RESULT_BYTES_MAX
from raytx.storage.tables import SupersededError
from raytx.testing import ServiceBench, SqlServiceBench, check_service
from raytx.testing.postgres_server import PostgresServer
from raytx.wire.messages import Kind, Status
from sql_example import FILES, own_tables

CUTS = int(os.environ.get("RAYTX_TEST_CUTS", "40"))
PLACES_OF_CUTS = list(itertools.product([TO_SERVER, TO_CLIENT], [False, True]))
PRIVATE = "Ada Lovelace"
LOCK = "SELECT FROM people WHERE name = 'Grace' FOR UPDATE"
DUPLICATE = "INSERT INTO people VALUES ('Ada Lovelace')"
ORPHAN = "INSERT INTO pets VALUES ('Ada Lovelace jr')"
DISCONNECT = "SELECT pg_terminate_backend(pg_backend_pid())"


@pytest.fixture
def database(postgres_url):
    with Database(postgres_url) as made:
        yield made


@pytest.fixture
def owner(database):
    return database.open()


@pytest.fixture(autouse=True)
def events(monkeypatch):
    found = []
    monkeypatch.setattr(invocation, "log_event", lambda _name, **fields: found.append(fields))
    return found


def catching(statement: str, result: Any = None):
    def plan(db):
        with suppress(psycopg.Error):
            db.execute(statement)
        return result

    return plan


def test_each_message_takes_effect_once_even_after_a_restart(database, owner):
    works = [work(1, Kind.COMMIT), work(2, Kind.ROLLBACK), work(3, Kind.PERFORM, "y")]
    assert owner.run(1, 2, 1) == [YES] * 3
    assert owner.run(*works) == database.open().run(*works) == [ACK] * 3
    parts = ("prepare", "commit", "rollback", "perform")
    assert [database.effects(part) for part in parts] == [[1, 2], [1], [2], [3]]


def test_a_rollback_before_its_prepare_runs_no_handler(owner):
    assert owner.run(work(1, Kind.ROLLBACK)) + owner.run(1) == [ACK, NO]
    assert owner.service.calls == 0


def test_a_failing_step_is_undone_without_affecting_its_round(database, owner, events):
    def wrapping(db):
        try:
            db.execute(DUPLICATE)
        except psycopg.Error as error:
            raise KeyError("taken") from error

    def streaming(db):
        rows = database.enter_context(closing(db.cursor().stream("SELECT generate_series(1, 9)")))
        next(rows)

    failures = [
        (lambda _: Refused("NO", "why"), NO, "why"),
        (lambda _: NotYet("later"), Status.NOT_YET, "later"),
        (lambda _: 1 / 0, ERROR, "ZeroDivisionError"),
        (lambda _: Done(text="x" * RESULT_BYTES_MAX), NO, "bytes"),
        (DUPLICATE, ERROR, "people_pkey"),
        (wrapping, ERROR, "taken"),
        ("SELECT name::int FROM people", ERROR, "22P02"),
        (ORPHAN, ERROR, "pets_owner_fkey"),
        ("DO $$ BEGIN RAISE serialization_failure; END $$", ERROR, "SerializationFailure"),
        (catching(DUPLICATE), ERROR, "with db.transaction()"),
        (catching(DUPLICATE, Refused("TAKEN")), NO, ""),
        (lambda db: db.commit(), ERROR, "must not end"),
        (lambda db: db.rollback(), ERROR, "must not end"),
        (lambda db: db.cursor().connection.close(), ERROR, "must not end"),
        ("COMMIT", ERROR, "must not end"),
        (catching("COMMIT"), ERROR, "must not end"),
        ("ROLLBACK", ERROR, "must not end"),
        ("ROLLBACK AND CHAIN", ERROR, "lost its transaction"),
        (f"ROLLBACK; DELETE FROM {_schema(database)}.effects", ERROR, "must not end"),
        (streaming, ERROR, "left a statement running"),
        (DISCONNECT, ERROR, "lost its connection"),
        (catching(DISCONNECT, Refused("WRONG")), ERROR, "lost its connection"),
    ]
    kept = []
    for number, (plan, status, text) in zip(itertools.count(1, 3), failures):
        owner.plans[number + 1] = plan
        kept += [number, number + 2]
        assert owner.run(number, number + 1, number + 2) == [YES, status, YES], plan
        assert text in owner.replies[1].message
        assert PRIVATE not in f"{owner.replies} {events}"
        assert database.effects() == kept


def _schema(database: Database) -> str:
    return database.other.execute("SELECT current_schema").fetchone()[0]


def test_a_step_stays_prepared_if_its_commit_fails(database, owner):
    owner.run(1)
    owner.plans[1] = ORPHAN
    assert owner.run(work(1, Kind.COMMIT)) == [ERROR]
    owner.plans.clear()
    assert owner.run(work(1, Kind.COMMIT)) == [ACK]
    assert database.effects("commit") == [1]


def test_handlers_may_defer_constraints_and_nest_savepoints(database, owner):
    def nested(db):
        with suppress(psycopg.IntegrityError), db.transaction():
            db.execute(DUPLICATE)

    owner.plans |= {
        1: nested,
        2: "INSERT INTO pets VALUES ('Al'); INSERT INTO people VALUES ('Al')",
    }
    assert owner.run(1, 2) == [YES, YES]
    assert database.effects() == [1, 2]


def test_a_handler_gets_the_roles_session_settings_and_leaves_them_unchanged(database, owner):
    everything = "SELECT name, setting FROM pg_settings"
    seen = []

    def change(db):
        db.row_factory = dict_row
        db.execute(
            "CREATE TEMP TABLE turns (); SET search_path = ''; SET synchronous_commit = off; "
            "SET lock_timeout = 0; SET TRANSACTION READ ONLY; SET ROLE pg_monitor"
        )

    def look(db):
        values = ("\1\2", Decimal("1.5"), [1, 2])
        assert db.execute("SELECT %s::text, %s, %s", values, binary=True).fetchone() == values
        seen.append(dict(set(db.execute(everything)) - set(database.other.execute(everything))))

    # The settings of plpgsql exist only after a session has loaded it.
    database.other.execute("LOAD 'plpgsql'")
    owner.run(9)
    before = owner.store.tables.rows(everything)
    owner.plans |= {1: look, 2: change, 3: look, 4: change}
    assert owner.run(1, 2, 3, 4) == [YES] * 4
    owner.query("SET work_mem = '77MB'")
    assert owner.store.tables.rows(everything) == before
    assert (
        seen[0]
        == seen[1]
        == {
            "application_name": "raytx/service/scripted",
            "idle_in_transaction_session_timeout": "10000",
            "lock_timeout": "500",
            "statement_timeout": "5000",
        }
    )


@pytest.mark.parametrize("catches", [False, True])
def test_hundreds_of_steps_on_a_locked_row_incur_only_one_lock_timeout(database, catches):
    owner = database.open()
    waits = []

    def locking(db):
        waits.extend(db.execute("SHOW lock_timeout").fetchone())
        return catching(LOCK, NotYet())(db) if catches else db.execute(LOCK)

    owner.plans |= dict.fromkeys(range(200), locking)
    with database.other.transaction():
        database.other.execute(LOCK)
        for first in range(0, 200, 25):
            statuses = owner.run(*range(first, first + 25), 1_000 + first)
            assert statuses == [Status.NOT_YET if catches else ERROR] * 25 + [YES]
    assert owner.run(0, now_ms=NOW_MS + 5_000) == [Status.NOT_YET if catches else YES]
    assert waits == ["500ms", *["1ms"] * 199, "500ms"]


def test_a_slow_statement_fails_its_step_only(database):
    owner = database.open(statement_timeout_ms=1_000)
    owner.plans[2] = "SELECT pg_sleep(600)"
    assert owner.run(1, 2, 3) == [YES, ERROR, YES]
    assert "statement timeout" in owner.replies[1].message


def test_a_deadlock_aborts_the_step_rather_than_the_other_session(database, owner):
    other = database.other
    mine = LOCK.replace("=", "<>")
    other.execute(f"SET deadlock_timeout = '10min'; BEGIN; {LOCK}")
    with ThreadPoolExecutor(1) as pool:
        waiting = []
        owner.plans |= {1: mine, 3: LOCK}
        owner.plans[2] = lambda _: waiting.append(pool.submit(other.execute, f"{mine}; COMMIT"))
        assert owner.run(1, 2, 3) == [YES, YES, ERROR]
        waiting[0].result()
    assert owner.run(3) == [YES]
    assert database.effects() == [1, 2, 3]


def test_a_new_day_can_begin_during_a_round_and_while_a_reader_is_open(database, owner):
    owner.run(1)
    with database.reader():
        assert owner.run(2, work(3, day=1)) + owner.run(work(4, day=1)) == [YES] * 3
    assert database.audit() == ServiceAudit({"steps": 4}, [])


def test_ask_runs_before_the_database_transaction_and_rollback_undoes_it(database, owner):
    assert owner.run(work(1, operation="z"), work(2, operation="z")) == [None, None]
    answered = work(2, Kind.ROLLBACK, "z", answer="asked"), work(1, operation="z", answer="asked")
    assert owner.run(*answered) == [ACK, YES]
    assert database.effects("asked") == [1, 2]
    assert database.effects("rollback") == [2]


def test_simulated_failures_leave_no_rows(database):
    statuses = database.open(faults=FaultSettings(decline=0.3, transient=0.3)).run(*range(30))
    assert set(statuses) == {YES, NO, ERROR}
    assert database.effects() == [number for number in range(30) if statuses[number] is YES]


def test_a_superseded_service_runs_no_handler(database, owner):
    database.open()
    with pytest.raises(SupersededError):
        owner.run(1)
    assert owner.service.calls == 0


def test_a_successor_ends_the_transaction_of_a_frozen_predecessor(database, owner):
    statuses = []

    def frozen(db):
        db.execute(f"SET idle_in_transaction_session_timeout = 0; {LOCK}")
        successor = pool.submit(database.open).result(WAIT_S)
        successor.plans[2] = LOCK
        statuses.extend(successor.run(1, 2))

    owner.plans[2] = frozen
    with ThreadPoolExecutor(1) as pool, pytest.raises(SupersededError):
        owner.run(1, 2)
    assert statuses == [YES, YES]
    assert database.effects() == [1, 2]


def test_a_server_crash_during_a_handler_keeps_tables_and_ledger_consistent(postgres_installed):
    with PostgresServer(fsync="off") as server, Database(server.url) as database:
        owner = database.open()
        owner.run(1)

        def restart_server(_):
            server.stop()
            server.start()

        owner.plans[3] = restart_server
        with pytest.raises(SupersededError):
            owner.run(2, 3)
        assert database.open().run(2) == [Status.FENCED]
        assert database.audit() == ServiceAudit({"steps": 1}, [])


def test_a_service_survives_connections_cut_at_any_byte(database, postgres):
    # `ends` counts the cuts by direction, by whether they targeted COMMIT, and by whether handlers
    # ran again.
    done = []
    ends = Counter()

    def write():
        numbers = [len(done), len(done) + 1]
        # Some rounds also create the partition for a new day.
        assert owner.run(*[work(one, day=one // 30) for one in numbers]) == [YES, YES]
        done.extend(numbers)

    with proxy_before(postgres) as proxy:
        owner = database.open(database.data.replace(str(postgres.directory), proxy.directory))
        write()
        draw = random.Random(1)
        for direction, at_commit in itertools.islice(itertools.cycle(PLACES_OF_CUTS), CUTS):
            size = proxy.measure(write)[direction]
            proxy.cut_after(direction, size - draw.randint(1, 10 if at_commit else size))
            while proxy.plan:
                before = owner.service.calls
                write()
            ends[direction, at_commit, owner.service.calls > before + 2] += 1
    assert ends[TO_SERVER, True, True] > 0
    assert ends[TO_CLIENT, True, False] > 0
    assert database.effects() == done
    assert database.audit() == ServiceAudit({"steps": len(done)}, [])


def test_a_query_reads_committed_data_and_cannot_write(database, owner):
    def count(db):
        return Done(text=db.execute("SELECT count(*)::text FROM effects").fetchone()[0])

    for number, (plan, text) in enumerate(
        [
            ("DELETE FROM effects", "read-only"),
            ("SET TRANSACTION READ WRITE; DELETE FROM effects", "read-only"),
            ("COMMIT", "forbids COMMIT"),
            (DISCONNECT, "E_NOT_READY"),
        ],
        start=1,
    ):
        with pytest.raises(DefiniteError, match=text):
            owner.query(plan)
        assert owner.run(number) == [YES]
        assert owner.query(count) == str(number)


def test_a_query_timeout_does_not_harm_the_next_round(owner):
    def endless(db):
        db.pgconn.send_query(b"SELECT pg_sleep(600)")
        raise TookTooLongError

    with pytest.raises(TookTooLongError):
        owner.query(endless)
    assert owner.run(1) == [YES]


def test_the_audit_shares_the_ledgers_snapshot_and_finds_a_broken_table(database, owner):
    owner.run(1)
    with database.reader() as reader:
        owner.run(2)
        assert reader.audit() == ServiceAudit({"steps": 1}, [])
    owner.plans[-1] = "DELETE FROM effects"
    assert "read-only" in database.audit(owner.service).violations[0]
    database.other.execute("INSERT INTO effects VALUES (1, 'prepare')")
    assert database.audit().violations == ["3 effects"]


def test_the_bench_rolls_back_like_a_deployment_and_undoes_all_writes_on_close(database):
    service = Scripted()
    service.plans |= {2: lambda _: Refused("NO"), 3: ORPHAN, 4: "DELETE FROM effects"}
    with SqlServiceBench(service, database.data) as bench:
        bench.done("a", "z", {"number": 1})
        assert bench.prepare("b", "x", {"number": 2}).code == "NO"
        with pytest.raises(psycopg.errors.ForeignKeyViolation):
            bench.prepare("c", "x", {"number": 3})
        with pytest.raises(psycopg.errors.ReadOnlySqlTransaction):
            bench.query("q", {"number": 4})
        bench.perform("d", "y", {"number": 5})
        assert [name for name, _ in bench.rows] == ["a", "b", "d"]
        effects = bench.db.execute("TABLE effects").fetchall()
        assert effects == [(1, "asked"), (1, "commit"), (5, "perform")]
    assert database.effects("commit") == []


def test_the_test_in_the_manual_passes(postgres_url, monkeypatch):
    with own_tables(postgres_url, FILES["stock.sql"]) as (data, _):
        monkeypatch.setenv("RAYTX_DATA", data)
        exec(FILES["test_warehouse.py"], names := {})
        names["test_a_rollback_puts_the_stock_back"]()


def test_a_data_directory_is_refused_before_it_is_created(tmp_path):
    with pytest.raises(DefiniteError, match=r"'stock' is a SqlService.*--data postgresql://"):
        start_deployment(tmp_path / "data", "warehouse:app")
    assert not (tmp_path / "data").exists()


@pytest.mark.parametrize(
    "in_memory", [lambda: ServiceBench(Scripted()), lambda: check_service(Scripted(), {})]
)
def test_in_memory_tests_of_a_sql_service_fail_and_suggest_an_alternative(in_memory):
    with pytest.raises(DefiniteError, match="SqlServiceBench"):
        in_memory()


@pytest.mark.parametrize(
    ("name", "value"),
    [
        ("lock_timeout_ms", 0),
        ("lock_timeout_ms", 5_000),
        ("lock_timeout", "1s"),
        ("statement_timeout_ms", "5s"),
        ("batch_max", 65),
    ],
)
def test_an_invalid_limit_is_named_in_the_error(name, value):
    with pytest.raises(DefiniteError, match=f"Scripted: {name} "):
        Scripted(**{name: value})


def test_the_public_names_can_be_imported_without_psycopg():
    script = "import sys; from raytx import SqlService, testing; sys.exit('psycopg' in sys.modules)"
    subprocess.run([sys.executable, "-c", script], check=True)


def test_an_app_with_database_services_can_be_imported_without_psycopg():
    script = "import sys; sys.modules['psycopg'] = None; import chaos.modes.databases_app"
    subprocess.run([sys.executable, "-c", script], cwd=ROOT / "tests", check=True)


def test_the_message_of_a_syntax_error_does_not_reveal_values(owner, events):
    owner.plans[1] = "SELECT to_tsquery(name) FROM people"
    assert owner.run(1) == [ERROR]
    assert PRIVATE not in owner.replies[0].message + str(events)


def test_a_lock_timeout_ends_the_wait_even_if_the_handler_catches_it(database):
    owner = database.open(lock_timeout_ms=50)
    waits = []

    def locking(db):
        waits.extend(db.execute("SHOW lock_timeout").fetchone())
        with suppress(psycopg.errors.LockNotAvailable), db.transaction():
            db.execute(LOCK)

    owner.plans |= dict.fromkeys(range(4), locking)
    with database.other.transaction():
        database.other.execute(LOCK)
        assert owner.run(*range(4)) == [YES] * 4
    assert waits == ["50ms", *["1ms"] * 3]
