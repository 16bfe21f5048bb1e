"""SQLAlchemy works inside a step's database transaction, and cannot escape from it."""

from __future__ import annotations

import subprocess
import sys
from datetime import datetime

import psycopg
import pytest
from pydantic import BaseModel
from sqlalchemy import Column, Connection, DateTime, MetaData, Table, Text, select, text
from sqlalchemy.dialects.postgresql import JSONB
from sqlalchemy.exc import IntegrityError, InvalidRequestError
from sqlalchemy.ext.asyncio import AsyncSession
from sqlalchemy.orm import DeclarativeBase, Mapped, Session, mapped_column
from sqlalchemy.orm.exc import DetachedInstanceError

from manual import write_examples
from raytx import DefiniteError, Refused, ServiceAudit, SqlService
from raytx.app_code.user_code import describe_failure
from raytx.storage.postgres.app_transaction import is_conflict
from raytx.testing import SqlServiceBench
from raytx.testing.contract.side_effects import NondeterminismCheck
from raytx_web.lending.escapes import watch_engines
from sql_example import FILES, own_tables

SCHEMA = "CREATE TABLE people (email text PRIMARY KEY, extra jsonb, seen timestamptz)"
ANN = "ann@example.org"
BOB = "bob@example.org"


class Base(DeclarativeBase): ...


class Person(Base):
    __tablename__ = "people"
    email: Mapped[str] = mapped_column(primary_key=True)
    extra: Mapped[dict | None] = mapped_column(JSONB)


class Nothing(BaseModel): ...


class Emails(BaseModel):
    emails: list[str]


class People(SqlService):
    """Each handler runs the function that the test has put in `work`."""

    name = "people"
    lock_timeout_ms = 20

    def perform_orm(self, db: Session, request: Nothing) -> Emails | Refused:
        return self.work(db) or self.query_emails(db, request)

    def perform_core(self, db: Connection, request: Nothing) -> Nothing:
        return self.work(db) or Nothing()

    def perform_raw(self, db: psycopg.Connection, request: Nothing) -> Nothing:
        return self.work(db) or Nothing()

    def query_emails(self, db: Session, request: Nothing) -> Emails:
        return Emails(emails=sorted(db.scalars(select(Person.email))))

    def query_writing(self, db: Session, request: Nothing) -> Nothing:
        db.add(Person(email=BOB))
        return Nothing()

    def audit(self, db: Session, rows, *, purged: bool = False) -> ServiceAudit:
        return ServiceAudit({"people": db.query(Person).count()}, [])


@pytest.fixture
def bench(postgres_url):
    with own_tables(postgres_url, SCHEMA) as (url, other), SqlServiceBench(People(), url) as found:
        found.other = other
        yield found


def run(bench, work, operation: str = "orm"):
    bench.service.work = work
    return bench.perform(f"step {len(bench.rows)}", operation, {})


def emails(bench) -> list[str]:
    return bench.query("emails", {}).emails


def test_pending_objects_are_flushed_into_the_steps_transaction(bench) -> None:
    run(bench, lambda db: db.add(Person(email=ANN, extra={"a": [1]})))
    assert bench.db.execute("SELECT extra FROM people").fetchall() == [({"a": [1]},)]
    assert bench.other.execute("SELECT * FROM people").fetchall() == []
    assert bench.audit().totals == {"people": 1}


def test_a_refusal_undoes_what_the_handler_has_committed(bench) -> None:
    def work(db):
        with db.begin():
            db.add(Person(email=ANN))
        db.add_all([Person(email=ANN), Person(email=BOB)])
        return Refused("NO")

    assert run(bench, work) == Refused("NO")
    assert emails(bench) == []


def test_a_rollback_undoes_only_the_work_since_the_handlers_last_commit(bench) -> None:
    def work(db):
        db.add(Person(email=ANN))
        db.commit()
        db.expunge_all()
        db.add_all([Person(email=BOB), Person(email=ANN)])
        with pytest.raises(IntegrityError):
            db.flush()
        db.rollback()
        with pytest.raises(IntegrityError), db.begin_nested():
            db.add(Person(email=ANN))

    run(bench, lambda db: db.add(Person(email="earlier step")))
    assert run(bench, work).emails == [ANN, "earlier step"]


def test_a_handler_that_ignores_a_failed_flush_fails_without_showing_values(bench) -> None:
    def work(db):
        db.add(Person(email=ANN))
        with pytest.raises(IntegrityError):
            db.flush()
        return Emails(emails=[])

    run(bench, lambda db: db.add(Person(email=ANN)))
    with pytest.raises(InvalidRequestError, match="people_pkey") as failed:
        run(bench, work)
    assert ANN not in str(failed.value)


def test_a_database_error_names_the_handlers_line_but_no_values(bench) -> None:
    insert = text("INSERT INTO people VALUES (:email), (:email)")
    with pytest.raises(psycopg.errors.UniqueViolation) as failed:
        run(bench, lambda db: db.execute(insert, {"email": ANN}), "core")
    described = describe_failure(failed.value)
    assert "test_orms.py" in described
    assert ANN not in described
    assert emails(bench) == []


def test_a_lock_timeout_is_recognized_as_a_conflict(bench) -> None:
    bench.other.execute("INSERT INTO people VALUES (%s)", [ANN])
    with bench.other.transaction():
        bench.other.execute("SELECT * FROM people FOR UPDATE")
        with pytest.raises(psycopg.Error) as failed:
            run(bench, lambda db: db.get(Person, ANN, with_for_update=True))
    assert is_conflict(failed.value)


def test_no_object_outlives_its_step(bench) -> None:
    kept = [Person(email=ANN)]
    run(bench, lambda db: db.add(kept[0]) or kept.extend([db, db.connection()]))
    person, session, connection = kept
    for use, error in (
        (lambda: person.extra, DetachedInstanceError),
        (lambda: session.get(Person, ANN), InvalidRequestError),
        (lambda: connection.execute(text("SELECT 1")), InvalidRequestError),
        (connection.engine.connect, RuntimeError),
    ):
        with pytest.raises(error):
            use()


def test_the_clock_is_reported_in_a_columns_default_but_not_in_sqlalchemys_timers(bench) -> None:
    check = NondeterminismCheck()
    seen = Column("seen", DateTime, default=datetime.now)
    people = Table("people", MetaData(), Column("email", Text), seen)
    check.run(lambda: run(bench, lambda db: db.add(Person(email=ANN))))
    assert check.first_use() == ""
    check.run(lambda: run(bench, lambda db: db.execute(people.insert(), {"email": BOB}).close()))
    assert "the time (now) in test_orms.py" in check.first_use()


def test_the_clock_is_reported_at_the_apps_line_if_the_middleware_watches_engines(bench) -> None:
    watch_engines()
    check = NondeterminismCheck()
    seen = Column("seen", DateTime, default=datetime.now)
    people = Table("people", MetaData(), Column("email", Text), seen)
    check.run(lambda: run(bench, lambda db: db.execute(people.insert(), {"email": BOB}).close()))
    assert "the time (now) in test_orms.py" in check.first_use()


def test_a_query_cannot_write(bench) -> None:
    with pytest.raises(psycopg.errors.ReadOnlySqlTransaction):
        bench.query("writing", {})


def test_an_asynchronous_session_is_refused_when_the_service_is_created() -> None:
    class Asynchronous(People):
        def query_emails(self, db: AsyncSession, request: Nothing) -> Emails: ...

    with pytest.raises(DefiniteError, match=r"query_emails.*use SQLAlchemy's Session"):
        Asynchronous()


def test_the_manuals_orm_example_keeps_the_contract(postgres_url, tmp_path) -> None:
    write_examples(tmp_path)
    (tmp_path / "stock.sql").write_text(FILES["stock.sql"])
    command = [sys.executable, "-m", "raytx.cli.main", "test", "orm_warehouse:sale"]
    command += ["--postgres", postgres_url, "--schema", "stock.sql", "--only", "contract"]
    command += ["--strict"]
    ended = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True, check=False)
    assert ended.returncode == 0, ended.stdout + ended.stderr
