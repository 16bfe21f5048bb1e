"""Random programs for sessions and connections, and their comparison with plain execution."""

import asyncio
import os
import random
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing, contextmanager, suppress
from contextvars import copy_context
from functools import partial
from inspect import isawaitable
from typing import NamedTuple

import psycopg
import sqlalchemy as sa
from django.db import IntegrityError, connections, transaction
from sqlalchemy.orm import Session
from sqlalchemy.util import await_only, greenlet_spawn

from databases.stacks import Note, without_raytx

SEEDS = range(int(os.environ.get("RAYTX_SESSION_SEEDS", "12")))
CALLS = ("add",) * 4 + ("flush", "commit", "nested") * 2
CALLS += ("rollback", "close", "keep", "undo", "duplicate", "orphan", "read")
INSERT = "INSERT INTO notes VALUES (%s, %s)"


def calls_of(seed: int) -> list[tuple[str, str]]:
    chance = random.Random(seed)
    return [(chance.choice(CALLS), f"note {at}") for at in range(chance.randint(4, 24))]


def use_session(session, calls) -> list:
    seen = []
    nested = []
    for call, name in calls:
        try:
            if call in ("add", "orphan"):
                session.add(Note(name=name, parent="nobody" if call == "orphan" else None))
            elif call == "duplicate":
                session.execute(sa.insert(Note).values([{"name": name}] * 2))
            elif call == "read":
                seen.append(sorted(session.scalars(sa.select(Note.name))))
            elif call == "nested":
                nested.append(session.begin_nested())
            elif call not in ("keep", "undo"):
                nested = nested if call == "flush" else []
                getattr(session, call)()
            elif nested:
                getattr(nested.pop(), "commit" if call == "keep" else "rollback")()
        except sa.exc.IntegrityError:
            seen.append(name)
            (nested.pop() if nested else session).rollback()
    session.close()
    return seen


def use_blocks(db, block, calls, *, may_end: bool) -> list:
    """Interpret the calls for a connection whose nested transactions are `with` blocks."""
    seen = []
    for call, name in calls:
        if call == "add":
            db.cursor().execute(INSERT, [name, None])
        elif call == "read":
            cursor = db.cursor()
            cursor.execute("TABLE notes")
            seen.append(sorted(cursor.fetchall()))
        elif call == "duplicate":
            with suppress(psycopg.IntegrityError, IntegrityError), block():
                db.cursor().executemany(INSERT, [[name, None]] * 2)
        elif call == "nested":
            with suppress(KeyError), block():
                seen += use_blocks(db, block, calls, may_end=False)
        elif may_end and call in ("commit", "rollback"):
            getattr(db, call)()
        elif not may_end and call == "undo":
            raise KeyError
        elif not may_end and call in ("keep", "commit"):
            break
    return seen


def compare(steps, outside, inside, calls_of=calls_of, seeds=SEEDS) -> None:
    kept = 0
    for seed in seeds:
        calls = calls_of(seed)
        seen = outside(calls)
        rows = steps.take_notes()
        for end, expected in ((steps.commit, rows), (steps.abort, [])):
            if seed % 2:
                steps.run(lambda _: None)
            assert (steps.run(partial(inside, calls)), end()) == (seen, expected), (seed, calls)
        kept += len(rows)
    assert kept


def compare_sessions(steps, outside, inside=None) -> None:
    def use(opened, calls):
        with opened as session:
            return use_session(session, calls)

    compare(
        steps,
        lambda calls: without_raytx(lambda: use(outside(), calls)),
        lambda calls, db: use(inside(db) if inside else outside(), calls),
    )


def use_django(calls, _db=None):
    calls = iter(calls)
    seen = []
    block = partial(transaction.atomic, "east")
    for _ in range(5):
        with suppress(KeyError), block():
            seen += use_blocks(connections["east"], block, calls, may_end=False)
    connections.close_all()
    return seen


WAYS = ("session", "session", "bound", "driver", "read only")
SETTERS = (
    "SET LOCAL my.tenant = '{}'",
    "SELECT set_config('my.tenant', '{}', true)",
    "SELECT choose('{}')",
)
PURSES = """CREATE TABLE purses (owner text PRIMARY KEY, balance int);
INSERT INTO purses VALUES ('all', 0), ('1', 0), ('2', 0);
CREATE FUNCTION choose(text) RETURNS text STABLE RETURN set_config('my.tenant', $1, true)"""
NOTE = "INSERT INTO notes VALUES (concat('{}', current_setting('my.tenant', true)))"


class Unit(NamedTuple):
    """A transaction. `inner` runs in its middle: each list after the other, in tasks of its own."""

    name: str
    way: str
    setter: str
    writes: bool
    commits: bool
    inner: list[list["Unit"]]


def units_of(seed: int) -> list[list[Unit]]:
    def unit(name):
        inner = groups(name) if len(name) < 3 and chance.random() < 0.35 else []
        way = chance.choice(WAYS)
        commits = chance.random() < 0.7
        # A rollback of writes around another transaction's commit is refused.
        writes = way != "read only" and (commits or not inner)
        return Unit(name, way, chance.choice(("", *SETTERS)), writes, commits, inner)

    def groups(prefix):
        names = iter("abcdef")
        sizes = [chance.choice((1, 3)) for _ in range(2 - bool(prefix))]
        return [[unit(prefix + next(names)) for _ in range(size)] for size in sizes]

    chance = random.Random(seed)
    return groups("")


class Program:
    """Runs units whose result does not depend on the order of their tasks."""

    def __init__(self, engine, groups, db=None) -> None:
        self.engine = engine
        self.bind = db.connection() if db else engine
        self.run_all(groups)
        with Session(engine) as session, session.begin():
            self.balance = session.scalar(sa.text("SELECT sum(balance) FROM purses"))
            session.execute(sa.text("UPDATE purses SET balance = 0"))

    def run_all(self, groups) -> None:
        for units in groups:
            if len(units) == 1:
                self.run(units[0])
            elif self.engine.dialect.is_async:
                await_only(asyncio.gather(*(greenlet_spawn(self.run, unit) for unit in units)))
            elif len(units[0].name) == 1:
                with ThreadPoolExecutor() as pool:
                    list(pool.map(lambda one, own: own.run(self.run, one), units, contexts()))
            else:
                list(map(self.run, units))

    def run(self, unit: Unit) -> None:
        with suppress(KeyError), self.transaction(unit.way) as execute:
            execute(unit.setter.format(unit.name.upper()) or "SELECT 1")
            if unit.inner and unit.way != "read only":
                execute(f"SELECT 1 FROM purses WHERE owner = '{len(unit.name)}' FOR UPDATE")
            elif unit.writes:
                balance = execute("SELECT balance FROM purses WHERE owner = 'all' FOR UPDATE")
                execute(f"UPDATE purses SET balance = {balance + 1} WHERE owner = 'all'")
            self.run_all(unit.inner)
            if unit.writes:
                execute(NOTE.format(unit.name))
            if not unit.commits:
                raise KeyError

    @contextmanager
    def transaction(self, way: str):
        if way == "driver":
            with closing(self.engine.raw_connection()) as raw, driver_block(raw) as execute:
                yield execute
            return

        def execute(statement):
            result = session.execute(sa.text(statement))
            return result.scalar() if result.returns_rows else None  # type: ignore[attr-defined]

        with Session(self.bind if way == "bound" else self.engine) as session, session.begin():
            if way == "read only":
                execute("SET TRANSACTION READ ONLY")
            yield execute


def contexts():
    return iter(copy_context, None)


@contextmanager
def driver_block(raw):
    """Yield a function that runs statements in the driver's own kind of transaction."""

    def done(result):
        return await_only(result) if isawaitable(result) else result

    def execute(statement):
        if hasattr(db, "fetchval"):
            return done(db.fetchval(statement))
        cursor = db.cursor()
        done(cursor.execute(statement))
        return done(cursor.fetchone())[0] if cursor.description else None

    db = raw.driver_connection
    block = db.transaction() if hasattr(db, "transaction") else db
    with ExitStack() as stack:
        if hasattr(block, "__aenter__") and not isinstance(db, psycopg.Connection):
            done(block.__aenter__())
            stack.push(lambda *details: done(block.__aexit__(*details)))
        else:
            stack.enter_context(block)
        yield execute
