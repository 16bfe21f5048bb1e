"""What belongs to one of the app's transactions ends with it, or the step fails for good."""

import asyncio
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, suppress
from contextvars import Context
from threading import Thread
from uuid import uuid4

import psycopg
import pytest
import sqlalchemy as sa
from asgiref.sync import async_to_sync, sync_to_async
from django.db import IntegrityError, connections, transaction
from psycopg.conninfo import conninfo_to_dict
from sqlalchemy.orm import Session

from databases.banks import sql
from databases.stacks import DRIVERS, Note, Plain, new_engine, service_on
from django_setup import set_up_django
from hazard_modes import check_refusal
from postgres_storage.pgbouncer import pgbouncer
from raytx import DjangoService
from raytx.actors.runtime.databases.protocol.jobs import Answer, FailureCause
from raytx.lending.app_errors import HazardError

pytestmark = pytest.mark.gate_on_postgres

NOTE = "INSERT INTO notes VALUES (concat('{}', current_setting('my.tenant', true)))".format
TENANT = "SET LOCAL my.tenant = '{}'".format
COPIES = """CREATE TABLE orders (id text);
CREATE FUNCTION copy() RETURNS trigger LANGUAGE plpgsql AS $$ BEGIN
    INSERT INTO notes VALUES (concat(NEW.id, current_setting('my.tenant', true)));
    RETURN NULL;
END $$;
CREATE CONSTRAINT TRIGGER copy AFTER INSERT ON orders INITIALLY DEFERRED
    FOR EACH ROW EXECUTE FUNCTION copy()"""
ORDER = "INSERT INTO orders VALUES ('{}')".format


def run(db, *statements):
    for statement in statements:
        db.execute(sa.text(statement))


def assert_refused(failure, words):
    assert failure.cause == FailureCause.MISFIT
    assert failure.code == "E_SERVICE_DEFINITION"
    assert words in failure.message
    assert "test_transaction_ends.py, line" in failure.message


def test_the_settings_of_db_apply_to_the_whole_step(url, steps_of):
    def work(db):
        run(db, TENANT("X"))
        with Session(bind=db.connection()) as bound, bound.begin():
            run(bound, NOTE("a"))
        with engine.begin() as own:
            run(own, TENANT("Y"), NOTE("b"))
        assert not steps.shared.warnings
        with engine.begin() as other:
            run(other, NOTE("c"))
        with db.begin_nested() as nested:
            run(db, TENANT("Z"))
            nested.rollback()
        run(db, NOTE("d"))
        db.commit()
        run(db, NOTE("e"))

    engine = new_engine(url, "psycopg")
    steps = steps_of(service_on(engine, settings_outlast_commits=False))
    steps.run(work)
    assert steps.commit() == ["aX", "bY", "cX", "dX", "e"]
    assert "my.tenant of the handler's `db`" in steps.shared.warnings[0]


def test_a_session_of_a_flush_listener_commits_nothing_of_db(url, steps_of):
    def audit(db, _):
        with Session(bind=db.connection()) as listener, listener.begin():
            run(listener, NOTE("audit"))

    def work(db):
        sa.event.listen(db, "after_flush", audit)
        db.add(Note(name="lost"))
        db.flush()
        db.rollback()

    steps = steps_of(service_on(new_engine(url, "psycopg")))
    steps.run(work)
    assert steps.commit() == []


@pytest.mark.parametrize("last", ["SELECT 1", "SET CONSTRAINTS ALL DEFERRED"])
def test_triggers_keep_their_settings_after_an_early_check(url, steps_of, last):
    sql(url, COPIES)
    steps = steps_of(service_on(new_engine(url, "psycopg")))
    check = "SET CONSTRAINTS ALL IMMEDIATE"
    steps.run(lambda db: run(db, TENANT("X"), ORDER("a"), check))
    steps.run(lambda db: run(db, TENANT("Y"), ORDER("b"), check, last, ORDER("c")))
    steps.run(lambda db: run(db, TENANT("Z"), ORDER("d")))
    assert steps.commit() == ["aX", "bY", "cY", "dZ"]


def test_an_early_check_gives_earlier_triggers_their_own_settings(url, steps_of):
    sql(url, COPIES)
    steps = steps_of(service_on(new_engine(url, "psycopg")))
    check = "SET CONSTRAINTS ALL IMMEDIATE"
    steps.run(lambda db: run(db, TENANT("X"), ORDER("a")))
    steps.run(lambda db: run(db, TENANT("Y"), ORDER("b"), check, NOTE("c")))
    assert steps.commit() == ["aX", "bY", "cY"]


@pytest.mark.parametrize(
    "check",
    [
        'SET CONSTRAINTS public."copy" IMMEDIATE',
        "SELECT 1; SET CONSTRAINTS ALL IMMEDIATE",
        "SELECT fire()",
    ],
)
def test_no_other_way_of_firing_gives_triggers_the_tenant_of_a_later_step(url, steps_of, check):
    body = "'BEGIN SET CONSTRAINTS ALL IMMEDIATE; END' LANGUAGE plpgsql"
    sql(url, f"{COPIES}; CREATE FUNCTION fire() RETURNS void AS {body}")
    steps = steps_of(service_on(new_engine(url, "psycopg")))
    steps.run(lambda db: run(db, TENANT("X"), ORDER("a")))
    failure = steps.attempt(lambda db: run(db, TENANT("Y"), check))
    assert "send SET CONSTRAINTS ALL IMMEDIATE as a statement of its own" in failure.message
    assert steps.abort() == []

    steps.run(lambda db: run(db, TENANT("X"), ORDER("a")))
    steps.run(lambda db: run(db, TENANT("Y"), "SET CONSTRAINTS notes_parent_fkey IMMEDIATE"))
    assert steps.commit() == ["aX"]

    more = "SET CONSTRAINTS ALL DEFERRED", ORDER("c")
    for first, tenant in ((check, "Y"), ("SELECT 1", "X")):
        steps.run(lambda db, first=first: run(db, TENANT("X"), ORDER("a"), first))
        steps.run(lambda db, tenant=tenant: run(db, TENANT(tenant), ORDER("b"), check, *more))
        assert steps.commit() == ["aX", f"b{tenant}", f"c{tenant}"]


def test_settings_under_which_nothing_was_written_need_no_table_of_marks(url, steps_of):
    def work(db):
        for statements in (["TABLE orders"], [TENANT("X"), ORDER("a")], [TENANT("Y"), NOTE("b")]):
            with engine.begin() as own:
                run(own, *statements)

    role = f"role_{uuid4().hex}"
    steps_of(Plain(url))
    sql(url, f"{COPIES}; CREATE ROLE {role} LOGIN; GRANT USAGE ON SCHEMA public TO {role}")
    sql(url, f"GRANT ALL ON ALL TABLES IN SCHEMA public TO {role}")
    engine = new_engine(url.replace("postgres@", f"{role}@"), "psycopg")
    steps = steps_of(service_on(engine))
    for _ in range(2):
        steps.run(work)
        steps.run(lambda db: run(db, "SET LOCAL timezone = 'Asia/Tokyo'", "TABLE orders"))
        assert steps.commit() == ["aX", "bY"]


@pytest.mark.parametrize("driver", DRIVERS)
def test_the_apps_own_two_phase_commit_is_refused(url, steps_of, driver):
    def work(_):
        with Session(engine, twophase=True) as session, session.begin():
            run(session, NOTE("a"))

    engine = new_engine(url, driver)
    steps = steps_of(service_on(engine))
    assert_refused(steps.attempt(work), "two-phase")
    assert not steps.other.execute("SELECT FROM pg_prepared_xacts WHERE gid ~ '^_sa_'").rowcount
    assert steps.abort() == []


@pytest.mark.parametrize(
    "work", [lambda db: db.tpc_begin("own"), lambda db: db.execute("PREPARE TRANSACTION 'own'")]
)
def test_psycopgs_two_phase_commit_is_refused(url, steps_of, work):
    steps = steps_of(Plain(url))
    assert_refused(steps.attempt(work), "two-phase")
    assert steps.abort() == []


@pytest.mark.parametrize("end", ["commit", "rollback"])
def test_ending_a_released_savepoint_raises_the_databases_error(url, steps_of, end):
    def work(_):
        with engine.connect() as own:
            nested = own.begin_nested()
            run(own, "RELEASE SAVEPOINT sa_savepoint_1")
            with pytest.raises(sa.exc.DBAPIError, match="sa_savepoint_1"):
                getattr(nested, end)()
            own.rollback()
            run(own, NOTE("a"))
            own.commit()

    (steps := steps_of(service_on(engine := new_engine(url, "psycopg")))).run(work)
    assert steps.commit() == ["a"]


def test_psycopgs_commits_and_blocks_end_their_settings(url, steps_of):
    def work(db):
        with db.transaction():
            db.execute(TENANT("X"))
            with db.transaction(force_rollback=True):
                db.execute(TENANT("Y"))
            db.execute(NOTE("a"))
        db.execute("SET TRANSACTION READ ONLY")
        db.commit()
        db.execute(NOTE("b"))
        db.execute("SELECT set_config(%s, %s, %s)", ["my.tenant", "Z", False])
        db.commit()
        db.execute(NOTE("c"))
        db.commit()
        db.execute(t"SELECT set_config({'my.tenant'}, {'T'}, {False})")
        db.commit()
        db.execute(NOTE("d"))
        db.commit()

    (service := Plain(url)).settings_outlast_commits = False
    steps = steps_of(service)
    steps.run(work)
    with psycopg.connect(url) as plain:
        rows = steps.commit()
        work(plain)
    assert rows == steps.take_notes() == ["aX", "b", "cZ", "dT"]


@pytest.mark.parametrize("driver", DRIVERS[::3])
def test_a_deferred_trigger_gets_the_settings_of_its_own_session(url, steps_of, driver):
    def work(db):
        with engine.begin() as own:
            run(own, ORDER("a"))
        with engine.begin() as outer:
            run(outer, TENANT("X"), ORDER("b"))
            with engine.connect() as undone:
                run(undone, TENANT("U"), ORDER("lost"))
            with engine.begin() as inner:
                run(inner, ORDER("c"), TENANT("Y"))
            run(outer, ORDER("d"))
        run(db, TENANT("Z"), ORDER("e"))

    sql(url, COPIES)
    (steps := steps_of(service_on(engine := new_engine(url, driver)))).run(work)
    steps.run(lambda db: run(db, TENANT("W"), ORDER("f")))
    assert steps.commit() == ["a", "bX", "cY", "dX", "eZ", "fW"]


@pytest.mark.parametrize("statement", ["INSERT INTO notes VALUES ('a')", "SELECT add_note()"])
def test_a_rollback_around_a_commit_is_refused_if_it_may_undo_writes(url, steps_of, statement):
    def work(_):
        with engine.connect() as outer:
            run(outer, statement)
            with engine.begin() as inner:
                run(inner, NOTE("b"))

    sql(url, "CREATE FUNCTION add_note() RETURNS void AS 'INSERT INTO notes SELECT 1' LANGUAGE sql")
    engine = new_engine(url, "psycopg2")
    steps = steps_of(service_on(engine))
    assert_refused(steps.attempt(work), "would also undo")


@pytest.mark.parametrize("level", ["READ COMMITTED", "REPEATABLE READ", "SERIALIZABLE"])
def test_a_table_lock_after_the_snapshot_is_refused(url, steps_of, level):
    steps = steps_of(service_on(new_engine(url, "psycopg"), transaction_isolation=level))
    # Without raytx, these would not be protected either.
    steps.run(lambda db: run(db, "SELECT '; lock notes'", "LOCK notes"))
    steps.run(lambda db: run(db, "LOCK notes IN ACCESS SHARE MODE"))
    assert not steps.shared.warnings
    answer = steps.attempt(lambda db: run(db, TENANT("X"), "/* first */ LOCK notes", NOTE("a")))
    if level == "READ COMMITTED":
        assert steps.commit() == ["aX"]
    else:
        check_refusal("late_lock", answer.message, "LOCK TABLE cannot protect")


@pytest.mark.parametrize("error", ["division_by_zero", "lock_not_available"])
def test_going_on_after_an_error_is_retried_only_if_that_error_may_pass(url, steps_of, error):
    def work(db):
        with suppress(psycopg.Error):
            db.execute(f"DO $$ BEGIN RAISE {error}; END $$")

    failure = steps_of(Plain(url)).attempt(work)
    if error == "division_by_zero":
        assert_refused(failure, "caught a database error")
    else:
        assert failure.code == ""


@pytest.mark.parametrize("driver", DRIVERS[:2] + DRIVERS[3:])
def test_nowait_is_told_from_a_lock_timeout_without_their_texts(url, steps_of, driver):
    def work(db, option):
        try:
            run(db, "SET LOCAL lock_timeout = 1", f'TABLE "timeout" FOR UPDATE {option}')
        except sa.exc.DBAPIError as error:
            raise KeyError from error

    sql(url, 'CREATE TABLE "timeout" AS SELECT 1')
    steps = steps_of(service_on(new_engine(url, driver), refusals={KeyError: "BUSY"}))
    with psycopg.connect(url) as other:
        other.execute('TABLE "timeout" FOR UPDATE')
        assert steps.attempt(lambda db: work(db, "NOWAIT")).code == "BUSY"
        assert not isinstance(steps.attempt(lambda db: work(db, "")), Answer)


def test_asyncpg_keeps_no_prepared_statement_behind_a_pooler(server, url, steps_of):
    with pgbouncer(server, url, pool_mode="transaction") as pooled:
        at = conninfo_to_dict(pooled)
        address = f"postgresql://{at['user']}@/{at['dbname']}?host={at['host']}&port={at['port']}"
        steps = steps_of(service_on(new_engine(address, "asyncpg")))
        for _ in range(2):
            steps.run(lambda db: db.add(Note(name="a")))
            assert steps.commit() == ["a"]
            with psycopg.connect(pooled, autocommit=True) as other:
                other.execute("DEALLOCATE ALL")


@pytest.fixture
def site(url, steps_of, monkeypatch):
    set_up_django()
    monkeypatch.setitem(connections.settings["east"], "OPTIONS", conninfo_to_dict(url))
    return steps_of(type("Site", (Plain, DjangoService), {"alias": "east"})())


def django(*statements):
    for statement in statements:
        connections["east"].cursor().execute(statement)


def test_djangos_outermost_block_is_a_transaction(site, steps_of):
    def work(_):
        for savepoint in (True, False):
            with transaction.atomic("east", savepoint, durable=True):
                django(TENANT("X"), NOTE(f"a{savepoint:d}"), "SET TRANSACTION READ ONLY")
            django(NOTE(f"b{savepoint:d}"))
        with suppress(IntegrityError), transaction.atomic("east"):
            django("SET my.tenant = 'U'", "INSERT INTO notes VALUES ('lost', 'nobody')")
        with transaction.atomic("east"):
            django(NOTE("c"), "SET my.tenant = 'Y'")
            with transaction.atomic("east"):
                django("INSERT INTO notes VALUES ('d', 'eY')")
            with connections["east"].chunked_cursor() as cursor:
                cursor.execute("TABLE notes FOR UPDATE")
            django(NOTE("e"))
        django(NOTE("f"))
        connections.close_all()

    work(None)
    rows = site.take_notes()
    site.service.settings_outlast_commits = False
    steps = steps_of(site.service)
    steps.run(work)
    assert steps.commit() == rows == ["a0X", "a1X", "b0", "b1", "c", "d", "eY", "fY"]


def test_a_failed_callback_stops_those_of_its_block_unless_it_is_robust(site):
    def work(_):
        for name, robust in (("a", False), ("b", True)):
            with transaction.atomic("east", savepoint=robust):
                transaction.on_commit(lambda: 1 / 0, "east", robust=robust)
                transaction.on_commit(lambda name=name: django(NOTE(name)), "east")

    site.run(work)
    assert site.commit() == ["b"]


def swallow_an_error():
    with suppress(IntegrityError), transaction.atomic("east", savepoint=False):
        django(NOTE("a"), NOTE("a"))


def close_inside_a_block():
    with transaction.atomic("east"):
        connections["east"].close()


def write_on_a_second_connection():
    with closing(connections.create_connection("east")) as second:
        second.cursor().execute(NOTE("a"))


def turn_autocommit_off():
    transaction.set_autocommit(False, "east")


def write_and_close():
    with suppress(psycopg.Error), closing(connections["east"]):
        django(NOTE("a"))


def write_in_a_thread():
    def write_quietly():
        with suppress(HazardError):
            write_and_close()

    thread = Thread(target=write_quietly)
    thread.start()
    thread.join()


def write_in_a_pool():
    with ThreadPoolExecutor() as pool:
        pool.submit(write_and_close)


async def elsewhere(statement):
    with suppress(psycopg.Error):
        await sync_to_async(django)(statement)
    await sync_to_async(connections.close_all)()


@pytest.mark.parametrize(
    ("misuse", "words"),
    [
        (swallow_an_error, "caught a database error"),
        (lambda: transaction.commit("east"), "forbidden"),
        (turn_autocommit_off, "use `with transaction.atomic"),
        (close_inside_a_block, "cannot discard"),
        (lambda: asyncio.run(elsewhere(NOTE("a"))), "async_to_sync"),
        (lambda: (django(NOTE("a")), asyncio.run(elsewhere("TABLE notes"))), "miss the flow's"),
    ],
)
def test_django_code_that_cannot_join_fails_for_good(site, misuse, words):
    assert_refused(site.attempt(lambda _: misuse()), words)
    assert site.abort() == []


@pytest.mark.parametrize(
    "write",
    [
        write_in_a_thread,
        write_in_a_pool,
        write_on_a_second_connection,
        lambda: asyncio.run(asyncio.to_thread(write_and_close)),
    ],
)
def test_a_handlers_own_thread_cannot_write_outside_its_step(site, write):
    assert_refused(site.attempt(lambda _: write()), "writes outside its step")
    assert site.abort() == []


def test_a_pool_that_a_handler_has_started_may_still_write_for_others(site):
    def work(_):
        pool.submit(int).result()
        # A new context stands for code that has nothing to do with the step.
        Context().run(pool.submit, write_and_close).result()

    with ThreadPoolExecutor(1) as pool:
        site.run(work)
    assert site.abort() == ["a"]
    assert site.shared.warnings == []


def test_asynchronous_django_code_joins_through_async_to_sync(site):
    site.run(lambda _: async_to_sync(elsewhere)(NOTE("a")))
    assert site.commit() == ["a"]
