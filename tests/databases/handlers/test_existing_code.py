"""Habits of existing code that break other ways of sharing a transaction work in a step."""

import asyncio
import io
from contextlib import closing, suppress

import psycopg
import pytest
import sqlalchemy as sa
from psycopg2 import extras
from psycopg2.sql import SQL, Identifier, Literal
from sqlalchemy.ext.asyncio import AsyncEngine, AsyncSession
from sqlalchemy.orm import Session
from sqlalchemy.util import await_only

from databases.stacks import DRIVERS, Note, Plain, new_engine, service_on, without_raytx

pytestmark = pytest.mark.gate_on_postgres


def add(engine, name):
    with Session(engine) as session, session.begin():
        session.add(Note(name=name))


def record_an_error_before_the_rollback(engine):
    with Session(engine) as session:
        session.add(Note(name="lost"))
        for name in ("error", "still failed"):
            try:
                session.execute(sa.select(sa.text("1 / 0" if name == "error" else "1"), Note.name))
            except sa.exc.DBAPIError:
                add(engine, name)


def write_while_streaming(engine):
    for name in "abc":
        add(engine, name)
    with Session(engine) as reader:
        for note in reader.scalars(sa.select(Note).execution_options(yield_per=1)):
            add(engine, note.name * 2)


def reflect_and_invalidate(engine):
    with engine.connect() as connection:
        notes = sa.Table("notes", sa.MetaData(), autoload_with=engine)
        connection.execute(notes.insert().values(name="lost"))
        connection.invalidate()
    add(engine, "a")


def use_the_compiled_functions_of_psycopg2(engine):
    with closing(engine.raw_connection()) as raw, raw.dbapi_connection as db, db.cursor() as cursor:
        extras.register_uuid(conn_or_curs=db)
        extras.register_default_jsonb(db)
        insert = SQL("INSERT INTO {} VALUES %s, ({})").format(Identifier("notes"), Literal("c"))
        extras.execute_values(cursor, insert, [["a"]])
        cursor.copy_expert("COPY notes (name) FROM STDIN", io.StringIO("b\n"))


def use_asyncpg_itself(engine):
    async def copy(db):
        async with db.transaction():
            await db.copy_records_to_table("notes", records=[("a", None)])

    with engine.begin() as connection:
        await_only(copy(connection.connection.driver_connection))
    with engine.connect() as reader:
        reader.execute(sa.select(Note))


def cancel_a_statement(engine):
    async def wait():
        with suppress(TimeoutError):
            async with AsyncSession(AsyncEngine(engine)) as session:
                await session.execute(sa.insert(Note).values(name="lost"))
                await asyncio.wait_for(session.execute(sa.text("SELECT pg_sleep(1)")), 0.1)

    await_only(wait())
    add(engine, "a")


def write_without_a_transaction_of_asyncpg(engine):
    with engine.connect() as reader, engine.connect() as raw:
        reader.execute(sa.select(Note))
        await_only(raw.connection.driver_connection.execute("INSERT INTO notes VALUES ('a')"))


def lock_rows_through_a_cursor(engine):
    add(engine, "a")
    with Session(engine) as session, session.begin():
        for note in session.scalars(
            sa.select(Note).with_for_update().execution_options(yield_per=1)
        ):
            note.name *= 2


def try_to_write_in_read_only_mode(engine):
    with suppress(sa.exc.DBAPIError):
        add(engine.execution_options(postgresql_readonly=True), "lost")
    add(engine, "a")


def drop_a_session_and_keep_its_object(engine):
    session = Session(engine)
    note = Note(name="a")
    session.add(note)
    session.commit()
    session = Session(engine)
    session.add(note)
    note.name = "b"
    session.commit()


def catch_a_deferred_key_inside_another_transaction(engine):
    with Session(engine) as outer, outer.begin():
        outer.execute(sa.insert(Note).values(name="a"))
        with suppress(sa.exc.IntegrityError), engine.begin() as inner:
            inner.execute(sa.insert(Note).values(name="lost", parent="nobody"))
        outer.execute(sa.insert(Note).values(name="b", parent="d"))
        add(engine, "c")
        outer.add(Note(name="d"))


def keep_a_setting_of_the_session(engine):
    insert = sa.text(
        "INSERT INTO notes VALUES (concat(:n ::text, current_setting('my.shop', true)))"
    )
    with engine.connect() as first, engine.connect() as second:
        first.execute(sa.text("SET my.shop = 'x'"))
        first.commit()
        for number, connection in enumerate((second, first)):
            connection.execute(insert, {"n": str(number)})
            connection.commit()


HABITS = {
    write_without_a_transaction_of_asyncpg: ["asyncpg"],
    lock_rows_through_a_cursor: DRIVERS,
    try_to_write_in_read_only_mode: DRIVERS,
    drop_a_session_and_keep_its_object: ["psycopg"],
    catch_a_deferred_key_inside_another_transaction: DRIVERS[1::2],
    keep_a_setting_of_the_session: ["psycopg2"],
    record_an_error_before_the_rollback: DRIVERS,
    write_while_streaming: DRIVERS,
    reflect_and_invalidate: DRIVERS,
    use_the_compiled_functions_of_psycopg2: ["psycopg2"],
    use_asyncpg_itself: ["asyncpg"],
    cancel_a_statement: DRIVERS[2:],
}


@pytest.mark.parametrize(
    ("habit", "driver"), [(habit, driver) for habit in HABITS for driver in HABITS[habit]]
)
def test_the_same_rows_remain(url, steps_of, habit, driver):
    engine = new_engine(url, driver, pool_pre_ping=True)
    steps = steps_of(service_on(engine))
    without_raytx(lambda: habit(engine))
    rows = steps.take_notes()
    assert rows
    for end, expected in ((steps.commit, rows), (steps.abort, [])):
        steps.run(lambda _: habit(engine))
        assert end() == expected


def test_a_rollback_never_takes_a_raw_write_with_it_in_silence(url, steps_of):
    async def insert(db):
        await (await db.prepare("INSERT INTO notes VALUES ('a')")).fetch()

    def work(_):
        with engine.connect() as writer, engine.connect() as raw:
            writer.execute(sa.insert(Note).values(name="lost"))
            await_only(insert(raw.connection.driver_connection))

    engine = new_engine(url, "asyncpg")
    steps = steps_of(service_on(engine))
    assert "would also undo" in steps.attempt(work).message


def test_psycopg_rolls_back_at_a_commit_that_cannot_succeed(url, steps_of):
    def work(db):
        with db:
            for row in (("a", None), ("a", None), ("b", "nobody"), ("c", None)):
                with suppress(psycopg.IntegrityError):
                    db.execute("INSERT INTO notes VALUES (%s, %s)", row)
                with suppress(psycopg.IntegrityError):
                    db.commit()

    steps = steps_of(Plain(url))
    work(psycopg.connect(url))
    assert steps.take_notes() == ["a", "c"]
    steps.run(work)
    assert steps.commit() == ["a", "c"]


def test_a_session_may_run_inside_a_block_of_psycopg(url, steps_of):
    def work(db):
        with db.transaction():
            add(service.engine, "a")
            db.execute("INSERT INTO notes VALUES ('b')")
        with db.transaction() as block:
            db.execute("INSERT INTO notes VALUES ('lost')")
            raise psycopg.Rollback(block)

    (service := Plain()).engine = new_engine(url, "psycopg")
    steps = steps_of(service)
    steps.run(work)
    assert steps.commit() == ["a", "b"]


def test_an_engine_that_reaches_a_read_only_server_is_an_outage(url, steps_of):
    engine = new_engine(f"{url}&options=-cdefault_transaction_read_only%3Don", "psycopg2")
    with pytest.raises(AssertionError, match=r"UNREACHABLE.*read-only"):
        steps_of(service_on(engine))
