"""Random calls of a session leave the same rows in a step as without raytx, and none on abort."""

import os
import random
from contextlib import closing, contextmanager, nullcontext, suppress
from functools import partial

import flask
import psycopg
import pytest
import sqlalchemy as sa
import sqlmodel
from django.db import IntegrityError, connections, transaction
from flask_sqlalchemy import SQLAlchemy
from psycopg.conninfo import conninfo_to_dict
from sqlalchemy.orm import Session, scoped_session, sessionmaker

from databases.stacks import (
    DRIVERS,
    AsyncOrm,
    Note,
    Orm,
    Plain,
    new_engine,
    service_on,
    without_raytx,
)
from django_setup import set_up_django
from raytx import DjangoService

SEEDS = range(int(os.environ.get("RAYTX_SESSION_SEEDS", "12")))
CALLS = ("add",) * 4 + ("flush", "commit", "nested") * 2
CALLS += ("rollback", "close", "keep", "undo", "duplicate", "orphan", "read")
INSERT = "INSERT INTO notes VALUES (%s, %s)"


def calls_of(seed: int) -> list[tuple[str, str]]:
    chance = random.Random(seed)
    return [(chance.choice(CALLS), f"note {at}") for at in range(chance.randint(4, 24))]


def use_session(session, calls) -> list:
    seen, nested = [], []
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
            (cursor := db.cursor()).execute("TABLE notes")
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


def compare(steps, outside, inside) -> None:
    kept = 0
    for seed in SEEDS:
        calls = calls_of(seed)
        seen, rows = outside(calls), steps.take_notes()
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


@pytest.mark.parametrize("driver", DRIVERS)
def test_a_sessionmaker(url, steps_of, driver):
    engine = new_engine(url, driver)
    compare_sessions(steps_of(service_on(engine)), sessionmaker(engine))


def test_a_scoped_session_of_sqlmodel_on_a_copy_of_the_engine(url, steps_of):
    engine = new_engine(url, "psycopg")
    copy = engine.execution_options(logging_token="copy")
    sessions = scoped_session(sessionmaker(binds={Note: copy}, class_=sqlmodel.Session))
    compare_sessions(steps_of(service_on(engine)), sessions)


def test_flask_sqlalchemy(url, steps_of):
    site = flask.Flask("site")
    site.config["SQLALCHEMY_DATABASE_URI"] = new_engine(url, "psycopg2").url
    extension = SQLAlchemy(site)

    @contextmanager
    def request():
        with site.app_context():
            yield extension.session

    with site.app_context():
        steps = steps_of(service_on(extension.engine))
        steps.callback(extension.engine.dispose)
    compare_sessions(steps, request)


@pytest.mark.parametrize("kind", [Orm, AsyncOrm])
@pytest.mark.parametrize("inside", [nullcontext, lambda db: Session(bind=db.connection())])
def test_the_handlers_session_and_one_that_is_bound_to_it(url, steps_of, kind, inside):
    compare_sessions(steps_of(kind(url)), sessionmaker(new_engine(url, "psycopg")), inside)


def test_psycopg(url, steps_of):
    def use(calls, db):
        with closing(db):
            return use_blocks(db, db.transaction, iter(calls), may_end=True)

    compare(steps_of(Plain(url)), lambda calls: use(calls, psycopg.connect(url)), use)


def test_django(url, steps_of):
    def use(calls, _db=None):
        calls, seen, block = iter(calls), [], partial(transaction.atomic, "east")
        for _ in range(5):
            with suppress(KeyError), block():
                seen += use_blocks(connections["east"], block, calls, may_end=False)
        connections.close_all()
        return seen

    set_up_django()
    connections.settings["east"]["OPTIONS"] = conninfo_to_dict(url)
    compare(steps_of(type("Site", (Plain, DjangoService), {"alias": "east"})()), use, use)


def test_the_comparison_notices_a_session_that_does_not_join(url, steps_of):
    with pytest.raises(AssertionError, match="note"):
        compare_sessions(steps_of(Orm(url)), sessionmaker(new_engine(url, "psycopg")))
