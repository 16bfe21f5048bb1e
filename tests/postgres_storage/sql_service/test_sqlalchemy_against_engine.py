"""A handler's SQLAlchemy leaves the same rows as an ordinary engine does, or fails clearly."""

from __future__ import annotations

import enum
import random
from contextlib import ExitStack, suppress
from datetime import UTC, date, datetime, time, timedelta
from decimal import Decimal
from ipaddress import ip_address, ip_network
from uuid import UUID

import psycopg
import pytest
import sqlalchemy as sa
from pydantic import BaseModel
from sqlalchemy import Connection, text
from sqlalchemy.dialects import postgresql as pg
from sqlalchemy.exc import DataError
from sqlalchemy.orm import DeclarativeBase, Mapped, Session, mapped_column

from raytx import Refused, SqlService
from raytx.storage.postgres.url import find_url
from raytx.testing import SqlServiceBench
from sql_example import own_tables

SCHEMA = """CREATE TABLE entries (name text PRIMARY KEY);
CREATE EXTENSION IF NOT EXISTS hstore SCHEMA public"""
SEEDS = 120
CLEAR = "share one database transaction"
READS = ("read", "read", "commit", "rollback", "close", "nest", "keep", "undo", "fail")
WRITES = ("insert", "insert", "add", "flush", "raw", "insert_in_select")
# The number of a session or connection, where 0 is the handler's own, and what it does.
Program = list[tuple[int, str]]


class Base(DeclarativeBase): ...


class Entry(Base):
    __tablename__ = "entries"
    name: Mapped[str] = mapped_column(primary_key=True)


class Nothing(BaseModel): ...


class Books(SqlService):
    name = "books"

    def perform_session(self, db: Session, request: Nothing) -> Nothing | Refused:
        return self.work(db) or Nothing()

    def perform_connection(self, db: Connection, request: Nothing) -> Nothing:
        return self.work(db) or Nothing()


class Engines:
    """Runs a function as a handler, or on an ordinary engine with a commit at its end."""

    def __init__(self, bench, engine) -> None:
        self.bench = bench
        self.engine = engine
        self.steps = 0

    def in_step(self, kind: str, work) -> list[str]:
        self.bench.service.work = work
        self.steps = self.steps + 1
        self.bench.perform(f"step {self.steps}", kind, {})
        return sorted(one for (one,) in self.bench.db.execute("DELETE FROM entries RETURNING name"))

    def ordinary(self, kind: str, work) -> list[str]:
        with Session(self.engine) if kind == "session" else self.engine.connect() as db:
            work(db)
            db.commit()
        with self.engine.begin() as db:
            return sorted(db.scalars(text("DELETE FROM entries RETURNING name")))


@pytest.fixture
def engines(postgres_url):
    with ExitStack() as stack:
        url, _ = stack.enter_context(own_tables(postgres_url, SCHEMA))
        # The two sides need separate tables, because the bench never commits.
        other, _ = stack.enter_context(own_tables(postgres_url, SCHEMA))
        options = psycopg.conninfo.conninfo_to_dict(find_url(other + "%2Cpublic").conninfo)
        engine = sa.create_engine("postgresql+psycopg://", connect_args=options)
        stack.callback(engine.dispose)
        yield Engines(stack.enter_context(SqlServiceBench(Books(), url + "%2Cpublic")), engine)


def engine_of(db) -> sa.Engine:
    return db.get_bind().engine if isinstance(db, Session) else db.engine


def perform(db, operation: str, name: str, nested: list) -> None:  # noqa: C901
    is_session = isinstance(db, Session)
    match operation:
        case "read":
            db.execute(sa.select(Entry.name)).all()
        case "add" | "flush" if is_session:
            db.add(Entry(name=name))
            if operation == "flush":
                db.flush()
        case "insert" | "add" | "flush":
            db.execute(sa.insert(Entry).values(name=name))
        case "insert_in_select":
            db.execute(text("WITH w AS (INSERT INTO entries VALUES (:n)) SELECT 1"), {"n": name})
        case "raw":
            connection = db.connection() if is_session else db
            if not connection.in_transaction():
                connection.begin()
            connection.connection.driver_connection.execute(
                f"INSERT INTO entries VALUES ('{name}')"
            )
        case "nest":
            nested.append(db.begin_nested())
        case "keep" | "undo" if nested:
            getattr(nested.pop(), "commit" if operation == "keep" else "rollback")()
        case "fail":
            with suppress(DataError), db.begin_nested():
                db.execute(text("SELECT 1 / 0"))
        case "commit" | "rollback" | "close":
            nested.clear()
            getattr(db, operation)()


def work_of(program: Program):
    def work(db) -> None:
        engine = engine_of(db)
        nested = ([], [], [])
        users = [db, Session(engine), engine.connect()]
        with ExitStack() as stack:

            def close_users():
                users[1].close()
                users[2].close()

            stack.callback(close_users)
            for number, (user, operation) in enumerate(program):
                perform(users[user], operation, f"{user}-{number}", nested[user])
                if (user, operation) == (2, "close"):
                    users[2] = engine.connect()

    return work


def program_of(seed: int, writers: set[int]) -> Program:
    chance = random.Random(seed)
    program = []
    for _ in range(chance.randint(2, 14)):
        user = chance.randrange(3)
        operation = chance.choice(READS + WRITES * 2 if user in writers else READS)
        if (user, operation) != (0, "close"):
            program.append((user, operation))
    return program


@pytest.mark.parametrize("kind", ["session", "connection"])
@pytest.mark.parametrize("writers", [{0}, {1}, {0, 1, 2}], ids=["own", "second", "all"])
def test_generated_operations_leave_the_same_rows(engines, kind: str, writers: set[int]) -> None:
    refused = 0
    for seed in range(SEEDS):
        program = program_of(seed, writers)
        expected = engines.ordinary(kind, work_of(program))
        try:
            assert engines.in_step(kind, work_of(program)) == expected, (seed, program)
        except psycopg.ProgrammingError as error:
            assert CLEAR in str(error), (seed, program)
            assert engines.in_step(kind, lambda _: None) == []
            refused += 1
    assert refused == 0 if len(writers) == 1 else 0 < refused < SEEDS * 0.7


@pytest.mark.parametrize(
    ("program", "rows"),
    [
        ([(0, "flush"), (1, "read"), (0, "flush"), (1, "close")], ["0-0", "0-2"]),
        ([(0, "read"), (1, "flush"), (1, "commit"), (0, "flush"), (0, "rollback")], ["1-1"]),
        ([(0, "flush"), (2, "insert"), (0, "flush"), (2, "commit")], ["0-0", "0-2", "2-1"]),
        ([(0, "flush"), (2, "insert"), (2, "close"), (0, "flush")], ["0-0", "0-3"]),
    ],
)
def test_writers_that_do_not_undo_each_other_succeed(engines, program: Program, rows) -> None:
    assert engines.in_step("session", work_of(program)) == rows


def test_a_rollback_over_another_sessions_commit_fails_unless_the_step_refuses(engines) -> None:
    work = work_of([(0, "flush"), (1, "flush"), (1, "commit"), (0, "rollback")])
    with pytest.raises(psycopg.ProgrammingError, match="would also undo"):
        engines.in_step("session", work)
    assert engines.in_step("session", lambda db: work(db) or Refused("NO")) == []


def test_a_second_session_may_stay_open_only_if_it_has_not_written(engines) -> None:
    def leave_open(operation: str):
        return lambda db: perform(kept.enter_context(Session(engine_of(db))), operation, "x", [])

    with ExitStack() as kept:
        assert engines.in_step("session", leave_open("read")) == []
        with pytest.raises(psycopg.ProgrammingError, match="neither committed nor closed"):
            engines.in_step("session", leave_open("flush"))


def test_a_session_that_joins_the_handlers_connection_shares_its_transaction(engines) -> None:
    def work(db) -> None:
        for end in (db.rollback, db.commit):
            with Session(db.connection(), join_transaction_mode="rollback_only") as versions:
                perform(versions, "flush", end.__name__, [])
            end()

    assert engines.in_step("session", work) == engines.ordinary("session", work) == ["commit"]


class Colour(enum.Enum):
    RED = 1


NOON = datetime(2030, 1, 2, 12, 0, 0, 5)  # noqa: DTZ001 - for columns without a time zone
VALUES = [
    (sa.SmallInteger, -1),
    (sa.BigInteger, 2**62),
    (sa.Boolean, True),
    (sa.Float, 0.1),
    (sa.Double, float("inf")),
    (sa.Numeric(30, 10), Decimal("12345678901234567890.0123456789")),
    (sa.Text, "Zoë 100% 'a' \\"),
    (sa.CHAR(3), "a"),
    (sa.LargeBinary, b"\x00\xff"),
    (sa.Date, date(1, 1, 1)),
    (sa.Time, time(1, 2, 3, 4)),
    (sa.Time(timezone=True), time(1, tzinfo=UTC)),
    (sa.DateTime, NOON),
    (sa.DateTime(timezone=True), NOON.replace(tzinfo=UTC)),
    (sa.Interval, timedelta(days=-1, microseconds=1)),
    (sa.Uuid, UUID(int=1)),
    (sa.Uuid(as_uuid=False), str(UUID(int=1))),
    (sa.Enum(Colour), Colour.RED),
    (sa.PickleType, {1}),
    (sa.JSON, {"a": [1.5, None]}),
    (pg.JSONB, {"a": "é"}),
    (pg.JSONPATH, '$."a"'),
    (pg.HSTORE, {"a": None, 'b"': "=>\\"}),
    (pg.INET, ip_address("192.0.2.7")),
    (pg.CIDR, ip_network("192.0.2.0/24")),
    (pg.MACADDR, "08:00:2b:01:02:03"),
    (pg.MACADDR8, "08:00:2b:01:02:03:04:05"),
    (pg.MONEY, "1.50"),
    (pg.BIT(3), "101"),
    (pg.OID, 1),
    (pg.TSVECTOR, "a b"),
    (pg.INT4RANGE, pg.Range(1, 5)),
    (pg.INT8RANGE, pg.Range(None, 2**40)),
    (pg.NUMRANGE, pg.Range(Decimal("0.5"), None)),
    (pg.DATERANGE, pg.Range(date(2030, 1, 1), date(2030, 2, 1))),
    (pg.TSRANGE, pg.Range(NOON, None)),
    (pg.TSTZRANGE, pg.Range(NOON.replace(tzinfo=UTC), None)),
    (pg.INT4MULTIRANGE, [pg.Range(1, 2), pg.Range(4, 5)]),
]


def test_every_column_type_reads_back_as_on_an_ordinary_engine(engines) -> None:
    def work(db) -> None:
        read = {}
        found.append(read)
        for number, (kind, value) in enumerate(VALUES):
            for column, given in ((kind, value), (pg.ARRAY(kind, dimensions=1), [value])):
                table = sa.Table(f"t{number}", sa.MetaData(), sa.Column("it", column))
                with suppress(sa.exc.StatementError), db.begin_nested() as nested:
                    table.create(db)
                    db.execute(table.insert(), [{"it": given}, {"it": None}])
                    read[repr(column)] = repr(db.scalars(sa.select(table)).all())
                    read[f"{column!r} in text"] = repr(db.execute(text(f"TABLE t{number}")).all())
                    nested.rollback()

    found = []
    engines.ordinary("connection", work)
    engines.in_step("connection", work)
    assert len(found[0]) > 3 * len(VALUES)
    assert found[1] == found[0]
