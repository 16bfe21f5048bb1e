"""A service from before `engine` existed keeps working, and loses nothing in silence."""

import re

import pytest
import sqlalchemy as sa
from sqlalchemy.orm import Session

from databases.banks import sql
from databases.stacks import Note, Orm, new_engine


def add(session, name):
    session.add(Note(name=name))
    session.flush()


def test_the_engine_of_an_instance_with_a_url_stays_its_own(url, steps_of):
    def work(db):
        add(db, "order")
        with Session(service.engine) as log, log.begin():
            add(log, "audit")

    (service := Orm(url)).engine = new_engine(url, "psycopg")
    steps = steps_of(service)
    steps.run(work)
    assert steps.abort() == ["audit"]
    assert "class attribute" in steps.shared.warnings[0]


@pytest.mark.parametrize("difference", ["role", "read-only", "driver"])
def test_an_engine_that_cannot_replace_the_url_is_left_alone(url, steps_of, difference):
    engine = new_engine(url, "psycopg")
    if difference == "role":
        sql(url, "DROP ROLE IF EXISTS reporter; CREATE ROLE reporter LOGIN")
        engine = sa.create_engine(engine.url.set(username="reporter"))
    elif difference == "read-only":
        options = {"options": "-cdefault_transaction_read_only=on"}
        engine = new_engine(url, "psycopg2", connect_args=options)
    else:
        engine.dialect.driver = "pg8000"
    steps = steps_of(type("Released", (Orm,), {"engine": engine})(url))
    steps.run(lambda db: add(db, "a"))
    assert steps.commit() == ["a"]


def test_a_flush_after_the_handler_names_the_handler(url, steps_of):
    failure = steps_of(Orm(url)).attempt(lambda db: db.add(Note(name=object())))
    assert re.search(r"stacks.py, line \d+, in transact_work\)$", failure.message)


def test_a_bound_session_never_loses_a_flush_in_silence(url, steps_of):
    def closed_after(*calls):
        def work(db):
            with Session(bind=db.connection()) as session:
                session.scalar(sa.select(Note))
                for call in calls:
                    call(session)

        steps.run(work)
        return steps.commit(), len(steps.shared.warnings)

    def flush(session):
        add(session, "a")

    steps = steps_of(Orm(url))
    assert "neither committed" in steps.attempt(lambda db: flush(Session(db.connection()))).message
    assert closed_after() == closed_after(flush, Session.rollback) == ([], 0)
    assert closed_after(flush, Session.commit) == (["a"], 0)
    assert closed_after(flush) == ([], 1)
    assert "test_released_services.py, line" in steps.shared.warnings[0]
