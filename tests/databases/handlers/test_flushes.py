"""The flushes of a handler's sessions never fail or get lost in silence."""

import re

import pytest
import sqlalchemy as sa
from sqlalchemy.orm import Session

from databases.stacks import Note, Orm
from hazard_modes import check_refusal

pytestmark = pytest.mark.gate_on_postgres


def add(session, name):
    session.add(Note(name=name))
    session.flush()


def test_a_flush_after_the_handler_names_the_handler(url, steps_of):
    failure = steps_of(Orm(url)).attempt(lambda db: db.add(Note(name=object())))
    assert re.search(r"stacks.py, line \d+, in transact_work\)$", failure.message)


def test_a_bound_session_never_loses_a_flush_in_silence(url, steps_of):
    def closing_after(*calls):
        def work(db):
            with Session(bind=db.connection()) as session:
                session.scalar(sa.select(Note))
                for call in calls:
                    call(session)

        return work

    def closed_after(*calls):
        steps.run(closing_after(*calls))
        return steps.commit()

    def flush(session):
        add(session, "a")

    steps = steps_of(Orm(url))
    assert "neither committed" in steps.attempt(lambda db: flush(Session(db.connection()))).message
    assert closed_after() == closed_after(flush, Session.rollback) == []
    assert closed_after(flush, Session.commit) == ["a"]
    failure = steps.attempt(closing_after(flush))
    check_refusal("dropped_write", failure.message, "test_flushes.py, line")
    assert steps.shared.warnings == []
