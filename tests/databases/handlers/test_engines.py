"""A step runs on the app's own engine, and no write leaves the step in silence."""

import asyncio
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, suppress

import psycopg
import pytest
import sqlalchemy as sa
from sqlalchemy import event, text
from sqlalchemy.ext.asyncio import AsyncEngine, AsyncSession, async_sessionmaker
from sqlalchemy.orm import Session, scoped_session, sessionmaker
from sqlalchemy.util import await_only

from databases.banks import sql, transfer
from databases.stacks import DRIVERS, AsyncOrm, Note, Orm, Plain, new_engine, service_on
from hazard_modes import check_refusal
from polling import WAIT_S
from raytx import DatabaseService, DefiniteError
from raytx.actors.runtime.databases.protocol.jobs import Answer, FailureCause
from raytx.hazards.rules import HazardRules

every_driver = pytest.mark.parametrize("driver", DRIVERS)
END_OTHERS = """SELECT count(pg_terminate_backend(pid, 60000)) FROM pg_stat_activity
WHERE datname = current_database() AND pid <> pg_backend_pid()"""


class ShopError(Exception): ...


def write(engine, name: str = "a") -> None:
    with Session(engine) as session:
        session.add(Note(name=name))
        session.commit()


@every_driver
def test_flows_and_queries_need_only_the_engine_and_survive_lost_connections(rig, driver):
    class Teller(DatabaseService):
        name = "east"
        transaction_isolation = "READ COMMITTED"
        commits_last = False
        refusals = {ShopError: "NO_FUNDS"}
        engine = new_engine(rig.urls[0], driver)

        def transact_add(self, db: Session, request: tuple[int, int]) -> int:
            update = text("UPDATE accounts SET balance = balance + :n RETURNING balance")
            with self.engine.begin() as own:
                left = own.scalar(update, {"n": request[1]})
            if left < 0:
                raise ShopError
            return left

        def query_balance(self, db: sa.Connection, request: None) -> int:
            return db.scalar(text("SELECT min(balance) FROM accounts"))

    rig.east = Teller()
    codes = []
    for left in (40, 10):
        handles = [rig.submit(transfer, 30).applied() for _ in range(2)]
        codes += [handle.answer(WAIT_S).code for handle in handles]
        assert rig.client.query(rig.east.query_balance, None).answer() == left
        sql(rig.urls[0], END_OTHERS)
    assert sorted(codes) == ["", "", "", "NO_FUNDS"]
    assert rig.balances() == [10, 190]


@every_driver
def test_the_engines_settings_and_listeners_but_not_its_level_apply(url, steps_of, driver):
    def setting(statement):
        def listener(connection, *_):
            with closing(connection.cursor()) as cursor:
                cursor.execute(statement)

        return listener

    def look(db):
        names = ("app.region", "search_path", "app.clerk", "transaction_isolation")
        found = [db.scalar(text(f"SHOW {name}")) for name in names]
        db.execute(text("SET app.region = 'south'"))
        return [*found, db.scalar(sa.select(sa.cast({}, sa.JSON)))]

    engine = new_engine(
        url, driver, isolation_level="REPEATABLE READ", json_serializer=lambda _: "7"
    )
    event.listen(engine, "connect", setting("SET app.region = 'north'"))
    event.listen(engine, "connect", setting("SET search_path = shop"))
    event.listen(engine, "checkout", setting("SET app.clerk = 'ann'"))
    steps = steps_of(service_on(engine, transaction_isolation="SERIALIZABLE"))
    for end in (steps.commit, steps.abort, steps.commit):
        assert steps.run(look) == steps.run(look) == ["north", "shop", "ann", "serializable", 7]
        end()


@every_driver
def test_autocommit_raw_connections_and_streams_join_the_step(url, steps_of, driver):
    def work(db):
        engine.dispose()
        with engine.execution_options(isolation_level="AUTOCOMMIT").connect() as connection:
            for name in "aab":
                with suppress(sa.exc.IntegrityError):
                    connection.execute(sa.insert(Note).values(name=name))
        with closing(engine.raw_connection()) as raw:
            raw.cursor().execute("INSERT INTO notes VALUES ('c')")
            raw.commit()
            raw.cursor().execute("INSERT INTO notes VALUES ('d')")
        return sorted(db.scalars(sa.select(Note.name).execution_options(yield_per=1)))

    engine = new_engine(url, driver)
    steps = steps_of(service_on(engine))
    assert steps.run(work) == ["a", "b", "c"]
    assert steps.abort() == []
    assert steps.run(work) == steps.commit()


@pytest.mark.parametrize("driver", DRIVERS[2:])
def test_the_tasks_of_a_handler_take_turns(url, steps_of, driver):
    async def add(name):
        async with sessions.begin() as session:
            session.add(Note(name=name))

    engine = AsyncEngine(new_engine(url, driver))
    sessions = async_sessionmaker(engine)
    steps = steps_of(service_on(engine))
    steps.run(lambda _: await_only(asyncio.gather(*map(add, "abc"))))
    assert steps.commit() == ["a", "b", "c"]


def test_other_threads_use_the_engine_as_before_if_the_app_allows_it(url, steps_of):
    engine = new_engine(url, "psycopg")
    steps = steps_of(service_on(engine), HazardRules.of(["outside_write"]))
    with ThreadPoolExecutor() as web:

        def write_in_both_threads(_):
            write(engine, "step")
            web.submit(write, engine, "web").result()

        steps.run(write_in_both_threads)
    assert steps.abort() == ["web"]


def test_a_scoped_session_carries_nothing_into_the_next_step(url, steps_of):
    engine = new_engine(url, "psycopg2")
    session = scoped_session(sessionmaker(engine))
    steps = steps_of(service_on(engine), HazardRules.of(["dropped_write"]))
    steps.run(lambda _: session.add(Note(name="pending")))

    def add_and_commit(_):
        session.add(Note(name="kept"))
        session.commit()

    steps.run(add_and_commit)

    def add_and_flush(_):
        session.add(Note(name="flushed"))
        session.flush()

    steps.run(add_and_flush)
    steps.run(lambda _: session.commit())
    assert steps.commit() == ["kept"]


def test_a_psycopg_connection_and_the_engine_have_separate_transactions(url, steps_of):
    def work(db):
        write(service.engine)
        db.execute("INSERT INTO notes VALUES ('b')")
        db.rollback()
        with db.pipeline():
            db.execute("INSERT INTO notes VALUES ('c')")
            db.commit()
        db.execute("INSERT INTO notes VALUES ('d')")

    (service := Plain()).engine = new_engine(url, "psycopg")
    steps = steps_of(service)
    steps.run(work)
    assert steps.commit() == ["a", "c", "d"]


@every_driver
@pytest.mark.parametrize("level", ["READ COMMITTED", "AUTOCOMMIT"])
def test_a_write_through_another_engine_fails_even_if_it_is_caught(url, steps_of, driver, level):
    def read(_):
        with other.begin() as connection:
            connection.execute(sa.select(Note))

    def work(_):
        with suppress(Exception):
            write(other)

    other = new_engine(url, driver, isolation_level=level)
    steps = steps_of(service_on(new_engine(url, driver)))
    steps.run(read)
    failure = steps.attempt(work)
    assert failure.cause == FailureCause.MISFIT
    assert steps.abort() == []
    assert "test_engines.py, line" in failure.message


def test_without_an_engine_such_a_write_is_refused_too(url, steps_of):
    steps = steps_of(Plain(url))
    failure = steps.attempt(lambda _: write(new_engine(url, "psycopg2")))
    assert steps.abort() == []
    check_refusal("outside_write", failure.message, "test_engines.py, line")


@every_driver
def test_wrapped_errors_are_recognized_and_show_no_values(url, steps_of, driver, caplog):
    def failing(statement, kind=RuntimeError):
        def work(db):
            try:
                db.execute(text(statement), {"secret": "hunter" + "2" * 20})
            except sa.exc.DBAPIError as error:
                if kind:
                    raise kind("sorry") from error
                db.rollback()

        return steps.attempt(work)

    steps = steps_of(service_on(new_engine(url, driver), refusals={ShopError: "NO"}))
    raising = "DO $$ BEGIN RAISE {}; END $$".format
    assert failing(raising("'closed'"), ShopError) == Answer(b"", "NO", "sorry")
    assert failing(raising("'closed'")).cause is FailureCause.INVALID
    assert failing("INSERT INTO notes VALUES (:secret)").cause is FailureCause.INVALID
    assert failing("INSERT INTO notes VALUES (NULL, :secret)").cause is FailureCause.CONSTRAINT
    assert failing(raising("disk_full"), ShopError).cause is FailureCause.RAISED
    for kind in (RuntimeError, ShopError, None):
        assert failing(raising("serialization_failure"), kind).cause is FailureCause.STALE
    assert "hunter2" not in caplog.text


@every_driver
def test_a_stricter_level_than_that_of_the_step_is_never_dropped(url, steps_of, driver):
    def work(_):
        write(engine.execution_options(isolation_level="SERIALIZABLE"))

    engine = new_engine(url, driver)
    assert "transaction_isolation" in steps_of(service_on(engine)).attempt(work).message
    steps = steps_of(service_on(engine, transaction_isolation="SERIALIZABLE"))
    steps.run(work)
    assert steps.run(lambda db: db.scalar(text("SHOW transaction_isolation"))) == "serializable"
    assert steps.commit() == ["a"]


def test_the_engine_of_an_instance_with_a_url_joins_the_step(url, steps_of):
    (service := Orm(url)).engine = new_engine(url, "psycopg")
    steps = steps_of(service)
    steps.run(lambda _: write(service.engine))
    assert steps.abort() == []


def test_an_engine_that_cannot_replace_the_url_is_refused(url, server):
    def refused(engine, words):
        with pytest.raises(DefiniteError, match=words):
            type("Shop", (Orm,), {"engine": engine})(url).check_database()

    sql(url, "DROP ROLE IF EXISTS reporter; CREATE ROLE reporter LOGIN")
    engine = new_engine(url, "psycopg")
    refused(sa.create_engine(engine.url.set(username="reporter")), "logs in as reporter")
    read_only = {"options": "-cdefault_transaction_read_only=on"}
    refused(new_engine(url, "psycopg2", connect_args=read_only), "is read-only")
    refused(new_engine(server.url, "psycopg"), "but its URL names")
    refused("v8", "not a str")
    engine.dialect.driver = "pg8000"
    refused(engine, "uses the driver pg8000")


def test_what_cannot_work_is_refused_at_the_start(url, monkeypatch):
    def refused(kind, engine, words):
        with pytest.raises(DefiniteError, match=words):
            type("Shop", (kind,), {"engine": engine})().check_database()

    class Forgetful(Plain):
        def transact_work(self, db: AsyncSession, request: int) -> None: ...

    refused(Orm, sa.create_engine("sqlite://"), "only PostgreSQL")
    refused(Orm, url, "not a str")
    refused(Orm, lambda: 1 / 0, "raised ZeroDivisionError")
    refused(Plain, new_engine(url, "asyncpg"), "takes a psycopg connection")
    refused(AsyncOrm, new_engine(url, "psycopg"), "must be an AsyncEngine")
    refused(Forgetful, None, "Session or Connection")
    monkeypatch.setattr(sa, "__version__", "1.4.54")
    refused(Plain, new_engine(url, "psycopg"), "1.4.54 is installed")


@pytest.mark.parametrize(
    ("level", "statements"),
    [
        ("READ COMMITTED", ["SELECT add_note()", "commit"]),
        ("READ COMMITTED", ["INSERT INTO notes VALUES ('a'); COMMIT;"]),
        ("AUTOCOMMIT", ["DO $$ BEGIN PERFORM add_note(); END $$"]),
        ("two phases", ["SELECT add_note()"]),
    ],
)
def test_another_engine_has_no_other_way_to_commit(url, steps_of, level, statements):
    def work(_):
        with Session(other, twophase=level.islower()) as session, session.begin():
            for statement in statements:
                session.execute(text(statement))

    sql(url, "CREATE FUNCTION add_note() RETURNS void AS 'INSERT INTO notes SELECT 1' LANGUAGE sql")
    other = new_engine(url, "psycopg2", isolation_level=level if level.isupper() else None)
    steps = steps_of(service_on(new_engine(url, "psycopg")))
    failure = steps.attempt(work)
    assert steps.abort() == []
    assert "outside its step" in failure.message


def test_a_reader_keeps_the_writes_of_a_cursor_that_the_app_has_built(url, steps_of):
    def work(db):
        for name in "ab":
            psycopg.ClientCursor(db).execute("INSERT INTO notes VALUES (%s)", [name])
            with Session(service.engine) as reader:
                reader.scalar(sa.select(Note))
                psycopg.Cursor(db).execute("INSERT INTO notes VALUES (%s)", [name * 2])

    (service := Plain()).engine = new_engine(url, "psycopg")
    steps = steps_of(service)
    steps.run(work)
    assert steps.commit() == ["a", "aa", "b", "bb"]


@pytest.mark.parametrize(
    "reader",
    [
        "ALTER TABLE notes ALTER name SET DEFAULT {}",
        "CREATE POLICY own ON notes USING (name = {})",
        "CREATE VIEW own AS SELECT {}",
        "CREATE FUNCTION own() RETURNS text RETURN {}",
    ],
)
def test_a_setting_from_the_creator_lasts_if_the_schema_reads_it(url, steps_of, reader):
    def creator():
        connection = psycopg.connect(url)
        connection.execute("SET app.tenant = 'north'")
        return connection

    sql(url, reader.format("current_setting('app.tenant', true)"))
    steps = steps_of(service_on(new_engine(url, "psycopg", creator=creator)))
    for _ in range(2):
        assert steps.run(lambda db: db.scalar(text("SHOW app.tenant"))) == "north"
