"""Each hazard of a `DatabaseService` is refused, unless its app allows it."""

import asyncio
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, suppress
from contextvars import copy_context

import psycopg
import pytest
import sqlalchemy as sa
from django.db import connections, transaction
from psycopg.conninfo import conninfo_to_dict
from sqlalchemy.orm import Session

from databases.banks import sql
from databases.stacks import DRIVERS, Note, Orm, Plain, new_engine, service_on
from django_setup import set_up_django
from hazard_modes import HazardMode, check_no_warning, check_refusal
from polling import WAIT_S
from raytx import DjangoService
from raytx.actors.runtime.databases.protocol import jobs
from raytx.hazards.rules import hazard_in
from raytx.lending.reads import stale_reads
from raytx_web import after_commit

pytestmark = [
    pytest.mark.parametrize("mode", HazardMode, ids=lambda mode: mode.name),
    pytest.mark.gate_on_postgres,
]
HERE = "test_hazards.py, line"
ADD = "INSERT INTO notes VALUES ('a')"
COUNT = "SELECT count(*) FROM notes"


@pytest.fixture
def meets(url, steps_of, mode):
    """Run a handler twice. `kept` has the notes after each flow, if the app allows the hazard."""

    def run(hazard, service, work, *words, kept, commits=True):
        name = f"east.{hazard}"
        steps = steps_of(service, mode.rules(name))
        for _ in range(2):
            answer = steps.attempt(work)
            if mode is HazardMode.REFUSED:
                assert answer.cause == jobs.FailureCause.MISFIT
                assert answer.code == "E_SERVICE_DEFINITION"
                check_refusal(name, answer.message, *words)
                assert steps.abort() == []
            else:
                assert isinstance(answer, jobs.Answer), answer
                assert (steps.commit() if commits else steps.abort()) == kept
        check_no_warning(name, steps.shared.warnings)

    return run


@pytest.fixture
def is_harmless(steps_of, mode):
    def run(service, work, kept):
        steps = steps_of(service, mode.rules("east.late_lock"))
        steps.run(work)
        assert steps.commit() == kept
        assert not any(map(hazard_in, steps.shared.warnings))

    return run


@pytest.fixture
def django_service(url, monkeypatch):
    set_up_django()
    monkeypatch.setitem(connections.settings["east"], "OPTIONS", conninfo_to_dict(url))
    yield type("Site", (Plain, DjangoService), {"alias": "east"})()
    connections.close_all()


def in_thread(job):
    thread = threading.Thread(target=without_errors, args=[job])
    thread.start()
    thread.join()


def in_pool(job):
    with ThreadPoolExecutor(1) as pool:
        pool.submit(without_errors, job)


def without_errors(job):
    """Catching the refusal must not hide it."""
    with suppress(Exception):
        job()


def on(engine, statement):
    with engine.begin() as db:
        return db.exec_driver_sql(statement)


def with_django(statement, connection=None):
    connection = connection or connections["east"]
    try:
        with connection.cursor() as cursor:
            cursor.execute(statement)
    finally:
        connection.close()


@pytest.mark.parametrize("call", [without_errors, in_thread, in_pool])
@pytest.mark.parametrize("options", [{}, {"isolation_level": "AUTOCOMMIT"}])
def test_a_write_through_an_unnamed_engine(url, meets, call, options):
    engine = new_engine(url, "psycopg", **options)

    def work(_):
        return call(lambda: on(engine, ADD))

    meets("outside_write", Plain(url), work, HERE, "`engine`", kept=["a"], commits=False)


@pytest.mark.parametrize("call", [in_thread, in_pool])
def test_a_write_in_a_thread_through_the_named_engine(url, meets, call):
    engine = new_engine(url, "psycopg2")

    def work(_):
        return call(lambda: on(engine, ADD))

    meets("outside_write", service_on(engine), work, HERE, "own thread", kept=["a"], commits=False)


def test_a_thread_with_the_handlers_context_joins(url, is_harmless):
    engine = new_engine(url, "psycopg")

    def work(_):
        context = copy_context()
        in_pool(lambda: context.run(on, engine, ADD))

    is_harmless(service_on(engine), work, ["a"])


def test_a_callback_in_a_plain_thread_still_runs_at_once(url, is_harmless):
    def work(_):
        after_commit(lambda: calls.append("held"))
        in_thread(lambda: after_commit(lambda: calls.append("thread")))
        assert calls == ["thread"]

    calls = []
    is_harmless(Plain(url), work, [])
    assert calls == ["thread", "held"]


@pytest.mark.parametrize("place", ["thread", "connection"])
def test_a_write_on_a_second_connection_of_django(meets, django_service, place):
    def work(_):
        if place == "thread":
            in_thread(lambda: with_django(ADD))
        else:
            with_django(ADD, connections.create_connection("east"))

    meets("outside_write", django_service, work, HERE, "own thread", kept=["a"], commits=False)


@pytest.mark.usefixtures("django_service")
def test_a_write_by_django_in_another_kind_of_service(url, meets):
    def work(_):
        return with_django(ADD, connections.create_connection("east"))

    meets("outside_write", Plain(url), work, HERE, "DjangoService", kept=["a"], commits=False)


@pytest.mark.parametrize("write", ["statement", "function", "locked function", "object"])
@pytest.mark.parametrize("driver", ["psycopg", "asyncpg"])
def test_a_session_that_is_left_open(url, meets, driver, write):
    def work(_):
        db = Session(engine)
        left.append(db)
        if write == "object":
            db.add(Note(name="a"))
        if write == "locked function":
            db.execute(sa.text("TABLE notes FOR UPDATE"))
        if write != "object":
            db.execute(sa.text(ADD if write == "statement" else "SELECT add_a()"))

    sql(url, f"CREATE FUNCTION add_a() RETURNS void LANGUAGE sql AS $${ADD}$$")
    engine = new_engine(url, driver)
    left = []
    words = [HERE] if write == "statement" else []
    meets("dropped_write", service_on(engine), work, "commit or close", *words, kept=[])


def test_a_bound_session_that_is_closed_with_writes(url, meets):
    def work(db):
        with Session(bind=db.connection()) as session:
            session.execute(sa.text(ADD))

    meets("dropped_write", Orm(url), work, HERE, "commit()", kept=[])


@pytest.mark.parametrize("end", [Session.rollback, Session.close, None])
def test_a_session_may_give_its_writes_up_or_only_lock(url, is_harmless, end):
    def work(_):
        on(engine, ADD)
        db = Session(engine)
        left.append(db)
        db.execute(sa.text("TABLE notes FOR UPDATE"))
        if end:
            db.execute(sa.text("INSERT INTO notes VALUES ('b')"))
            end(db)

    engine = new_engine(url, "psycopg")
    left = []
    is_harmless(service_on(engine), work, ["a"])


@pytest.mark.parametrize("driver", DRIVERS)
def test_a_read_through_a_second_engine(url, meets, driver):
    engine = new_engine(url, driver)
    second = new_engine(url, driver)

    def work(_):
        return (on(engine, ADD), without_errors(lambda: on(second, COUNT)))

    meets("stale_read", service_on(engine), work, HERE, "table notes", kept=["a"])


def test_a_read_in_a_thread(url, meets):
    engine = new_engine(url, "psycopg")

    def work(db):
        return (db.execute(ADD), in_pool(lambda: on(engine, COUNT)))

    meets("stale_read", Plain(url), work, HERE, "table notes", kept=["a"])


def test_a_read_by_django_in_a_thread(meets, django_service):
    def work(db):
        return (db.execute(ADD), in_thread(lambda: with_django(COUNT)))

    meets("stale_read", django_service, work, HERE, "table notes", kept=["a"])


@pytest.mark.parametrize("query", [f"{COUNT} WHERE name = 'b'", "SELECT count(*) FROM others"])
def test_a_read_that_misses_nothing_is_harmless(url, is_harmless, query):
    sql(url, "CREATE TABLE others ()")
    engine = new_engine(url, "psycopg")

    def add_and_read(db):
        db.execute(ADD)
        on(engine, query)

    is_harmless(Plain(url), add_and_read, ["a"])


@pytest.mark.parametrize("driver", ["psycopg_async", "asyncpg"])
def test_an_asynchronous_read_that_misses_nothing_is_harmless(url, is_harmless, driver):
    engine = new_engine(url, driver)
    second = new_engine(url, driver)
    query = f"{COUNT} WHERE name = 'b'"

    def add_and_read(_):
        on(engine, ADD)
        on(second, query)

    is_harmless(service_on(engine), add_and_read, ["a"])


@pytest.mark.parametrize("source", ["public.notes", '"All notes"', "parent", "all_notes()"])
def test_an_allowed_read_is_neither_repeated_nor_planned_nor_locked(url, meets, source):
    class Recording(psycopg.Cursor):
        def execute(self, query, *values):
            sent.append(query)
            return super().execute(query, *values)

    def work(db):
        sent.clear()
        db.execute(ADD)
        on(engine, query)
        assert sum(query in text for text in sent) == 1
        locks = "SELECT FROM pg_locks WHERE pid = pg_backend_pid() AND relation = 'notes'::regclass"
        assert db.execute(f"{locks} AND mode = 'SIReadLock'").rowcount == 0

    sql(url, 'CREATE VIEW "All notes" AS TABLE notes')
    sql(url, "CREATE TABLE parent (); ALTER TABLE notes INHERIT parent")
    sql(url, "CREATE FUNCTION all_notes() RETURNS SETOF notes STABLE LANGUAGE sql AS 'TABLE notes'")
    engine = new_engine(url, "psycopg", connect_args={"cursor_factory": Recording})
    query = f"SELECT count(*) FROM {source}"
    sent = []
    service = type("Strict", (Plain,), {"transaction_isolation": "SERIALIZABLE"})(url)
    meets("stale_read", service, work, "table notes", kept=["a"])


def test_a_thread_may_read_while_its_handler_streams(url, is_harmless):
    def work(db):
        db.execute(ADD)
        for _ in db.cursor().stream("SELECT generate_series(1, 2)"):
            in_pool(lambda: found.append(on(engine, "SELECT 1").scalar()))

    engine = new_engine(url, "psycopg")
    found = []
    is_harmless(Plain(url), work, ["a"])
    assert found == [1, 1]


@pytest.mark.parametrize("driver", DRIVERS)
def test_a_thread_may_read_while_its_handler_blocks_the_connection(
    url, is_harmless, monkeypatch, driver
):
    def rows():
        for name in "ab":
            yield [pool.submit(lambda q: on(second, q).scalar(), f"SELECT '{name}'").result(WAIT_S)]

    def work(db):
        if engine.dialect.is_async:
            db.add_all(Note(name=name) for (name,) in rows())
        else:
            db.connection().connection.cursor().executemany("INSERT INTO notes VALUES (%s)", rows())

    monkeypatch.setattr(stale_reads, "_BUSY_S_MAX", 0.01)
    engine = new_engine(url, driver)
    second = new_engine(url, "psycopg")
    with ThreadPoolExecutor(1) as pool:
        is_harmless(service_on(engine), work, ["a", "b"])


def test_the_check_of_a_read_repeats_no_volatile_function(url, meets):
    def work(db):
        db.execute(ADD)
        with engine.connect() as own:
            drawn = []
            for query in ("SELECT random()", f"SELECT random(), ({COUNT})"):
                own.exec_driver_sql("SELECT setseed(0)")
                drawn.append([own.exec_driver_sql(query).scalar() for _ in range(2)])
        assert drawn[0] == drawn[1]

    engine = new_engine(url, "psycopg")
    meets("stale_read", Plain(url), work, "table notes", kept=["a"])


@pytest.mark.parametrize("failing", ["flow's connection", "own connection"])
def test_a_check_that_fails_does_not_fail_the_read(url, meets, failing):
    def work(db):
        db.execute(ADD)
        with engine.connect() as own:
            own.exec_driver_sql("LOCK others" if failing == "flow's connection" else "SELECT")
            streaming = own.execution_options(stream_results=True, max_row_buffer=1)
            assert streaming.exec_driver_sql(query).first() == (1,)
            assert own.exec_driver_sql("SELECT 1").scalar() == 1

    # Only the last row of the other connection divides by zero.
    query = f"SELECT 1 / (n / 9 - 1 + 2 * ({COUNT})) * -1 FROM others"
    sql(url, "CREATE TABLE others AS SELECT generate_series(1, 9) n")
    engine = new_engine(url, "psycopg")
    meets("stale_read", Plain(url), work, "table notes", kept=["a"])


def test_a_read_with_a_driver_that_takes_no_none_for_its_parameters(url, meets):
    class Strict(psycopg.Cursor):
        def execute(self, query, params=()):
            return super().execute(query, params if len(params) else None)

    engine = new_engine(url, "psycopg", connect_args={"cursor_factory": Strict})

    def add_and_count(db):
        db.execute(ADD)
        on(engine, COUNT)

    meets("stale_read", Plain(url), add_and_count, kept=["a"])


@pytest.mark.parametrize("level", ["REPEATABLE READ", "SERIALIZABLE"])
def test_a_late_lock(url, meets, level):
    service = type("Late", (Plain,), {"transaction_isolation": level})(url)

    def work(db):
        return (db.execute("LOCK TABLE notes"), db.execute(ADD))

    meets("late_lock", service, work, HERE, level, kept=["a"])


@pytest.mark.parametrize("setting", ["search_path = pg_catalog, public", "app.tenant = 'acme'"])
def test_a_setting_that_a_commit_has_ended(url, meets, setting):
    def work(db):
        return (db.execute(f"SET LOCAL {setting}"), db.commit(), db.execute(ADD))

    meets("ended_setting", Plain(url), work, HERE, "settings_outlast_commits", kept=["a"])


def test_a_setting_that_an_atomic_block_has_ended(meets, django_service):
    def work(db):
        with transaction.atomic("east"):
            connections["east"].cursor().execute("SET LOCAL app.tenant = 'acme'")
        connections["east"].cursor().execute(ADD)

    meets("ended_setting", django_service, work, HERE, "app.tenant", kept=["a"])


@pytest.mark.parametrize(("setting", "outlasts"), [("work_mem = 999", None), ("a.b = 1", False)])
def test_a_setting_may_end_if_it_is_no_tenant_or_the_service_says_so(
    url, is_harmless, setting, outlasts
):
    service = type("Chosen", (Plain,), {"settings_outlast_commits": outlasts})(url)

    def work(db):
        return (db.execute(f"SET LOCAL {setting}"), db.commit(), db.execute(ADD))

    is_harmless(service, work, ["a"])


@pytest.mark.parametrize("is_of_engine", [True, False])
def test_a_write_in_autocommit_mode_of_another_database(url, meets, mode, tmp_path, is_of_engine):
    def work(_):
        with engine.connect() as db:
            db.execution_options(**{} if is_of_engine else options).exec_driver_sql(ADD)

    options = {"isolation_level": "AUTOCOMMIT"}
    address = f"sqlite:///{tmp_path}/audit.db"
    engine = sa.create_engine(address, poolclass=sa.NullPool, **options if is_of_engine else {})
    on(engine, "CREATE TABLE notes (name text)")
    meets("outside_write", Plain(url), work, HERE, kept=[], commits=False)
    with engine.connect() as db:
        assert db.exec_driver_sql(COUNT).scalar() == (0 if mode is HazardMode.REFUSED else 2)


def in_block(own):
    with own.transaction():
        own.execute(ADD)


def by_copy(own):
    with own.cursor().copy("COPY notes (name) FROM STDIN") as copy:
        copy.write_row(["a"])


def in_pipeline(own):
    with own.pipeline():
        own.execute(ADD)
        own.commit()


def by_with(own):
    with own:
        own.execute(ADD)


WRITES = {
    "execute": lambda own: own.execute(ADD),
    "with": by_with,
    "transaction": in_block,
    "statement": lambda own: (own.execute(ADD), own.execute("COMMIT")),
    "script": lambda own: own.execute(f"SELECT 1; {ADD}; COMMIT"),
    "many": lambda own: own.cursor().executemany("INSERT INTO notes VALUES (%s)", [["a"]]),
    "copy": by_copy,
    "stream": lambda own: list(own.cursor().stream(f"{ADD} RETURNING name")),
    "pipeline": in_pipeline,
    "function": lambda own: own.execute("SELECT add_a()"),
}


@pytest.mark.parametrize("autocommit", [False, True])
@pytest.mark.parametrize("way", WRITES)
def test_a_write_on_a_connection_of_the_handlers_own(url, meets, way, autocommit):
    def work(_):
        with closing(psycopg.connect(url, autocommit=autocommit)) as own, suppress(psycopg.Error):
            WRITES[way](own)
            own.commit()

    sql(url, f"CREATE FUNCTION add_a() RETURNS void LANGUAGE sql AS $${ADD}$$")
    meets("outside_write", Plain(url), work, HERE, "`db`", kept=["a"], commits=False)


@pytest.mark.parametrize("autocommit", [False, True])
def test_a_write_on_an_asynchronous_connection(url, meets, autocommit):
    async def write():
        own = await psycopg.AsyncConnection.connect(url, autocommit=autocommit)
        try:
            await own.execute(ADD)
            await own.commit()
        finally:
            await own.close()

    meets("outside_write", Plain(url), lambda _: asyncio.run(write()), kept=["a"], commits=False)


@pytest.mark.parametrize("autocommit", [False, True])
def test_another_connection_may_read_lock_and_roll_back(url, is_harmless, autocommit):
    def work(_):
        with psycopg.connect(url, autocommit=autocommit) as own:
            assert own.execute(COUNT).fetchone() == (0,)
            own.execute("SELECT nextval('numbers'), 'delete from notes' FROM others FOR UPDATE")
            own.execute("UPDATE notes SET name = 'b'")
            own.execute("CREATE TEMP TABLE drafts (n int)")
            own.execute("INSERT INTO drafts VALUES (1)")
            own.cursor().executemany("INSERT INTO drafts VALUES (%s)", [[2]])
            own.commit()
            with own.transaction(force_rollback=True):
                own.execute(ADD)
            with pytest.raises(psycopg.DataError):
                own.execute("SELECT abs(1 / 0)")
            own.rollback()
            assert own.execute("SELECT count(*) FROM drafts").fetchone() == (2,)

    sql(url, "CREATE TABLE others AS SELECT 1 n; CREATE SEQUENCE numbers")
    is_harmless(Plain(url), work, [])


@pytest.mark.parametrize("kind", ["thread", "pool", "daemon"])
@pytest.mark.parametrize("library", ["psycopg", "sqlalchemy", "django"])
@pytest.mark.usefixtures("django_service")
def test_only_a_daemon_may_write_after_its_handler(url, steps_of, mode, library, kind):
    def write():
        assert has_returned.wait(WAIT_S)
        without_errors(writes[library])
        has_written.set()

    def with_psycopg():
        with psycopg.connect(url, autocommit=True) as own:
            own.execute(ADD)

    def work(_):
        if kind == "pool":
            pool.submit(write)
        else:
            threading.Thread(target=write, daemon=kind == "daemon" or None).start()

    engine = new_engine(url, "psycopg2")
    writes = {
        "psycopg": with_psycopg,
        "sqlalchemy": lambda: on(engine, ADD),
        "django": lambda: with_django(ADD),
    }
    has_returned = threading.Event()
    has_written = threading.Event()
    steps = steps_of(Plain(url), mode.rules("east.outside_write"))
    with ThreadPoolExecutor(1) as pool:
        steps.run(work)
        has_returned.set()
        assert has_written.wait(WAIT_S)
    is_refused = mode is HazardMode.REFUSED and kind != "daemon"
    assert steps.abort() == ([] if is_refused else ["a"])
    assert [HERE in text for text in steps.shared.warnings] == [True] * is_refused
