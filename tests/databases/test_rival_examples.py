"""`raytx test` runs examples against each other on real databases."""

import socket
import uuid

import pytest
import sqlalchemy as sa
from django.db import connection
from pydantic import BaseModel
from sqlalchemy.ext.asyncio import AsyncSession
from sqlalchemy.orm import Session

from databases.stacks import DRIVERS, new_engine
from django_setup import set_up_django
from raytx import App, DatabaseService, DjangoService, Flow, Refused, Subflow, Tx
from raytx.editions.hazards import hazard_in
from raytx.orchestrator.storage.postgres.url import find_url
from raytx.testing import check_app
from raytx.testing.databases.database_harness import database_harnesses

SCHEMA = """
CREATE TABLE courses (id int PRIMARY KEY, free int);
CREATE TABLE seats (id serial PRIMARY KEY, course int, pupil int, token text, at timestamp);
INSERT INTO courses VALUES (0, 2), (1, 2);"""
READ = "SELECT free FROM courses WHERE id = :course"
WRITE = "UPDATE courses SET free = :seen - 1 WHERE id = :course"
TAKE = "UPDATE courses SET free = free - 1 WHERE id = :course"
SEAT = "INSERT INTO seats (course, pupil, token, at) VALUES (:course, :pupil, :token, now())"
IS_EMPTY = "SELECT 1 - count(*) FROM seats WHERE course = :course"


class Enrolment(BaseModel):
    course: int
    pupil: int
    seen: int = 0


class School(DatabaseService):
    name, transaction_isolation = "school", "READ COMMITTED"

    def transact_run(
        self, db: Session, request: tuple[list[str], Enrolment]
    ) -> Enrolment | Refused:
        """Refuse if a query finds 0, or a write finds no row."""
        values = request[1].model_dump()
        for statement in request[0]:
            result = db.execute(sa.text(statement), values | {"token": uuid.uuid4().hex})
            if result.returns_rows:
                values["seen"] = result.scalar()
            if (values["seen"] if result.returns_rows else result.rowcount) <= 0:
                return Refused("FULL")
        return Enrolment(**values)


class AsyncSchool(School):
    async def transact_run(
        self, db: AsyncSession, request: tuple[list[str], Enrolment]
    ) -> Enrolment | Refused:
        return await db.run_sync(super().transact_run, request)


def example(n):
    return Enrolment(course=n % 2, pupil=n)


def flow_of(name, school, steps, **options):
    @Flow.define(name=name, services=[school], **options)
    async def run(tx: Tx, enrolment: Enrolment) -> Enrolment:
        for statements in steps:
            enrolment = await tx.step("school.run", (statements, enrolment))
        return enrolment

    return run


@pytest.fixture(params=["server", pytest.param("mysql", marks=pytest.mark.slow)])
def check(request, tmp_path):
    url = request.getfixturevalue(request.param).url
    postgres, mysql = (None, url) if request.param == "mysql" else (find_url(url), "")
    (tmp_path / "school.sql").write_text(SCHEMA)

    def run(flow):
        app = App(flows=[flow], edition=2027)
        with database_harnesses(app.databases.values(), postgres, tmp_path, mysql=mysql) as found:
            return check_app(app, examples=6, databases=found)

    return run


def hazards_of(reports):
    assert all(report.ok for report in reports), "\n".join(map(str, reports))
    assert "not checked completely" not in str([report.notes for report in reports])
    warnings = [text for report in reports for text in report.warnings]
    assert all("test_rival_examples.py, line " in text.partition(": ")[0] for text in warnings)
    return " ".join(map(hazard_in, warnings))


def slow(*values):
    return pytest.param(*values, marks=pytest.mark.slow)


@pytest.mark.parametrize(
    ("steps", "level", "is_wrong"),
    [
        ([[READ, WRITE]], None, True),
        ([[f"{READ} FOR UPDATE", WRITE]], None, False),
        slow([[READ], [WRITE]], None, True),
        slow([[READ, TAKE]], None, True),
        slow([[IS_EMPTY, SEAT]], None, True),
        slow([["SELECT 1 FROM courses", SEAT, READ, WRITE]], None, True),
        slow([[SEAT, READ, f"{TAKE} AND free > 0", SEAT]], None, False),
        slow([[READ, f"{WRITE} AND free = :seen"]], None, False),
        slow([[f"{READ} FOR UPDATE", IS_EMPTY, SEAT]], None, False),
        slow([[READ, WRITE]], "SERIALIZABLE", False),
        slow([[IS_EMPTY, SEAT]], "SERIALIZABLE", False),
    ],
)
def test_a_result_that_no_serial_order_gives_is_a_warning(check, steps, level, is_wrong):
    school = type("Isolated", (School,), {"transaction_isolation": level} if level else {})()
    reports = check(flow_of("enrol", school, steps, example=example))
    assert hazards_of(reports) == "unlocked_read" * is_wrong


@pytest.mark.parametrize(
    ("undone", "hazard"),
    [
        (TAKE.replace("-", "+"), ""),
        (WRITE.replace("- 1", ""), "overwriting_undo"),
        ("SELECT 1", "partial_undo"),
    ],
)
def test_an_undo_is_judged_by_the_rows_that_it_leaves(check, undone, hazard):
    school = School()
    do = flow_of("take", school, [[f"{READ} FOR UPDATE", TAKE, SEAT]])
    taking = Subflow(do=do, undo=flow_of("give", school, [[undone]]))

    @Flow.define(services=[taking], example=example)
    async def enrol(tx: Tx, enrolment: Enrolment) -> None:
        await tx.step(taking.prepare, enrolment)

    assert hazards_of(check(enrol)) == hazard


@pytest.mark.parametrize("check", ["server"], indirect=True)
@pytest.mark.parametrize("driver", [*map(slow, DRIVERS[:-1]), DRIVERS[-1]])
@pytest.mark.variant
def test_examples_race_on_every_kind_of_engine(check, driver):
    engine = new_engine("postgresql:///school?host=/missing", driver, poolclass=None)
    kind = AsyncSchool if engine.dialect.is_async else School
    school = type("Engined", (kind,), {"engine": engine})()
    reports = check(flow_of("enrol", school, [[READ, WRITE]], example=example))
    assert hazards_of(reports) == "unlocked_read"


@pytest.mark.slow
@pytest.mark.parametrize("check", ["server"], indirect=True)
def test_examples_race_through_django(check):
    class DjangoSchool(DjangoService):
        name = "school"

        def transact_run(self, db, request: tuple[list[str], Enrolment]) -> Enrolment:
            with connection.cursor() as cursor:
                cursor.execute("SELECT free FROM courses WHERE id = 0")
                cursor.execute("UPDATE courses SET free = %s - 1", cursor.fetchone())
            return request[1]

    set_up_django()
    reports = check(flow_of("enrol", DjangoSchool(), [[]], example=example))
    assert hazards_of(reports) == "unlocked_read"


@pytest.mark.parametrize("check", ["server"], indirect=True)
def test_a_schema_that_can_run_only_once_costs_a_check_but_fails_none(check, tmp_path):
    (tmp_path / "school.sql").write_text(f"CREATE ROLE teacher; {SCHEMA}")
    reports = check(flow_of("enrol", School(), [[READ, WRITE]], example=example))
    assert (reports[0].ok, reports[0].warnings) == (True, ())
    assert any("not checked" in note and "already exists" in note for note in reports[0].notes)


def test_a_missing_table_is_traced_to_the_schema_file(check):
    reports = check(flow_of("enrol", School(), [["SELECT 1 FROM fees"]], example=example))
    assert "add it to the --schema file" in reports[0].findings[0].told


def test_a_handler_that_queues_a_job_is_told_to_wait_for_the_commit(check):
    class Queueing(School):
        def transact_run(self, db: Session, request: tuple[list[str], Enrolment]) -> None:
            socket.gethostbyname("localhost")

    reports = check(flow_of("enrol", Queueing(), [[]], example=example))
    assert "tx.after_commit" in reports[0].findings[0].told
