"""`raytx test` runs examples against each other on real databases."""

import socket
import sys
import uuid
from types import ModuleType
from unittest.mock import Mock

import pytest
import sqlalchemy as sa
from django.db import connection
from pydantic import BaseModel
from sqlalchemy.ext.asyncio import AsyncSession
from sqlalchemy.orm import Session

from databases.stacks import DRIVERS, new_engine
from django_setup import set_up_django
from needs import on_postgres
from raytx import (
    App,
    DatabaseService,
    DjangoService,
    Flow,
    Refused,
    SerializableService,
    State,
    Subflow,
    Tx,
    Web,
    WebService,
)
from raytx.hazards.rules import hazard_in
from raytx.storage.postgres.url import find_url
from raytx.testing import ContractReport
from raytx.testing.contract import flows
from raytx.testing.race_check import with_races
from raytx.testing.run_all import CheckPlan, run_all
from raytx.testing.simulation.databases import rival_examples
from raytx.testing.simulation.databases.real_jobs import RealJobs
from raytx.testing.simulation.databases.real_runs import Servers
from raytx.values.codec import encode_plain
from raytx.wire.records import StepAnswer

SCHEMA = """
CREATE TABLE courses (id int PRIMARY KEY, free int);
CREATE TABLE seats (id serial PRIMARY KEY, course int, pupil int, token text, at timestamp);
INSERT INTO courses VALUES (0, 2), (1, 2);"""
READ = "SELECT free FROM courses WHERE id = :course"
WRITE = "UPDATE courses SET free = :seen - 1 WHERE id = :course"
TAKE = "UPDATE courses SET free = free - 1 WHERE id = :course"
SEAT = "INSERT INTO seats (course, pupil, token, at) VALUES (:course, :pupil, :token, now())"
IS_EMPTY = "SELECT 1 - count(*) FROM seats WHERE course = :course"
CLOSE = "UPDATE courses SET free = 0 WHERE id = :course"
ONLY_ONCE = "DO $$ BEGIN EXECUTE 'CREATE ' || 'ROLE teacher'; END $$"


class Enrolment(BaseModel):
    course: int
    pupil: int
    seen: int = 0


class School(DatabaseService):
    name = "school"
    transaction_isolation = "READ COMMITTED"
    commits_last = False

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


@pytest.fixture(
    params=[on_postgres("server"), pytest.param("mysql", marks=pytest.mark.needs_mysql)]
)
def check(request, tmp_path, monkeypatch):
    monkeypatch.setattr(flows, "HASH_SEEDS", ())
    url = request.getfixturevalue(request.param).url
    postgres, mysql = (None, url) if request.param == "mysql" else (find_url(url), "")
    (tmp_path / "school.sql").write_text(SCHEMA)

    def run(flow, schema=None, others=()):
        if schema:
            (tmp_path / "school.sql").write_text(schema)
        monkeypatch.setitem(sys.modules, "school_app", module := ModuleType("school_app"))
        module.app = App(flows=[flow, *others])
        servers = {"postgres": postgres, "mysql": mysql, "schema": tmp_path}
        return run_all(CheckPlan("school_app:app", parts=("contract",), **servers)).contracts

    return run


def hazards_of(reports):
    assert all(report.ok for report in reports), "\n".join(map(str, reports))
    assert "not checked completely" not in str([report.notes for report in reports])
    warnings = [text for report in reports for text in report.warnings]
    assert all("test_rival_examples.py, line " in text.partition(": ")[0] for text in warnings)
    return " ".join(map(hazard_in, warnings))


@pytest.mark.parametrize(
    ("steps", "level", "is_wrong"),
    [
        ([[READ, WRITE]], None, True),
        ([[f"{READ} FOR UPDATE", WRITE]], None, False),
        ([[READ], [WRITE]], None, True),
        ([[READ, TAKE]], None, True),
        ([[IS_EMPTY, SEAT]], None, True),
        ([["SELECT 1 FROM courses", SEAT, READ, WRITE]], None, True),
        ([[SEAT, READ, f"{TAKE} AND free > 0", SEAT]], None, False),
        ([[READ, f"{WRITE} AND free = :seen"]], None, False),
        ([[f"{READ} FOR UPDATE", IS_EMPTY, SEAT]], None, False),
        ([[READ, WRITE]], "SERIALIZABLE", False),
        ([[IS_EMPTY, SEAT]], "SERIALIZABLE", False),
    ],
)
def test_a_result_that_no_serial_order_gives_is_a_warning(check, steps, level, is_wrong):
    school = type("Isolated", (School,), {"transaction_isolation": level} if level else {})()
    reports = check(flow_of("enrol", school, steps, example=example))
    assert hazards_of(reports) == ("unlocked_read" if is_wrong else "")


@pytest.mark.parametrize("check", [on_postgres("server")], indirect=True)
def test_a_check_before_an_insert_is_told_to_use_a_unique_key(check):
    reports = check(flow_of("enrol", School(), [[IS_EMPTY, SEAT]], example=example))
    assert "add a unique key" in reports[0].warnings[0]


@pytest.mark.parametrize("check", [on_postgres("server")], indirect=True)
@pytest.mark.parametrize("free", [2, 100])
def test_a_later_read_of_another_table_does_not_take_the_blame(check, free):
    steps = [[READ, WRITE], [SEAT, "SELECT count(*) FROM seats WHERE pupil = :pupil"]]
    schema = f"{SCHEMA} UPDATE courses SET free = {free};"
    reports = check(flow_of("enrol", School(), steps, example=example), schema)
    assert "read with FOR UPDATE" in reports[0].warnings[0]


@pytest.mark.parametrize("check", [on_postgres("server")], indirect=True)
def test_the_rivals_of_a_refund_are_found_by_the_rows_that_it_restores(check, monkeypatch):
    surveyed = Mock(wraps=rival_examples._commits)
    monkeypatch.setattr(rival_examples, "_commits", surveyed)
    school = School()
    is_seated = "SELECT count(*) FROM seats WHERE pupil = :pupil"
    enrol = flow_of("enrol", school, [[TAKE, SEAT]], example=example)
    leave = flow_of("leave", school, [[is_seated, TAKE.replace("-", "+")]], example=example)
    assert hazards_of(check(enrol, f"{SCHEMA} UPDATE courses SET free = 99", [leave])) == ""
    orders = [call.args[2][-1] for call in surveyed.call_args_list]
    assert [order.example for order in orders if order.flow == "leave"] == list(range(16))


class Office(School):
    name = "office"


@pytest.mark.parametrize("check", [on_postgres("server")], indirect=True)
@pytest.mark.parametrize(
    ("steps", "hazard"),
    [
        ([("office", [f"{READ} FOR UPDATE"]), ("school", [READ, WRITE])], ""),
        ([("office", [READ]), ("school", [READ, WRITE])], "unlocked_read"),
    ],
)
def test_a_lock_in_one_database_can_protect_another(check, tmp_path, steps, hazard):
    @Flow.define(services=[Office(), School()], example=example)
    async def enrol(tx: Tx, enrolment: Enrolment) -> None:
        for service, statements in steps:
            await tx.step(f"{service}.run", (statements, enrolment))

    (tmp_path / "office.sql").write_text(SCHEMA)
    assert hazards_of(check(enrol)) == hazard


class Register(SerializableService):
    """Stands for `Office`, with state in raytx."""

    name = "office"

    def transact_run(self, state: State, request: tuple[list[str], Enrolment]) -> Refused | None:
        if request[0] == [CLOSE]:
            state["is_closed"] = True
            return None
        return Refused("FULL") if state.get("is_closed") else None


@pytest.mark.parametrize("check", [on_postgres("server")], indirect=True)
@pytest.mark.parametrize(
    ("kind", "level", "locks"),
    [
        (Office, "SERIALIZABLE", False),
        (Office, "READ COMMITTED", False),
        (Register, "SERIALIZABLE", False),
        (Office, "READ COMMITTED", True),
    ],
)
def test_flows_across_stores_need_locks_at_every_level(check, tmp_path, kind, level, locks):
    services = [
        type("Isolated", (one,), {"transaction_isolation": level})() for one in (kind, School)
    ]
    lock = [f"{READ} FOR UPDATE"] if locks else []

    @Flow.define(services=services, example=example)
    async def enrol(tx: Tx, enrolment: Enrolment) -> None:
        await tx.step("office.run", (lock or [READ], enrolment))
        await tx.step("school.run", ([*lock, SEAT], enrolment))

    @Flow.define(services=services, example=example)
    async def close(tx: Tx, enrolment: Enrolment) -> None:
        await tx.step("school.run", ([*lock, IS_EMPTY], enrolment))
        await tx.step("office.run", ([CLOSE], enrolment))

    (tmp_path / "office.sql").write_text(SCHEMA)
    reports = check(enrol, others=[close])
    assert set(hazards_of(reports).split()) == (set() if locks else {"unlocked_read"})
    for warning in (text for report in reports for text in report.warnings):
        assert "across stores" in warning
        assert "SERIALIZABLE" not in warning


@pytest.mark.parametrize("check", [on_postgres("server")], indirect=True)
def test_a_read_across_stores_that_fits_either_serial_order_is_no_warning(check, tmp_path):
    services = [Office(), School()]

    @Flow.define(services=services, example=example)
    async def enrol(tx: Tx, enrolment: Enrolment) -> None:
        for name, statement in [("office", READ), *[("school", SEAT)] * 3]:
            await tx.step(f"{name}.run", ([statement], enrolment))

    @Flow.define(services=services, example=example)
    async def close(tx: Tx, enrolment: Enrolment) -> None:
        await tx.step("office.run", ([CLOSE], enrolment))

    (tmp_path / "office.sql").write_text(SCHEMA)
    assert hazards_of(check(enrol, others=[close])) == ""


@pytest.mark.parametrize("check", [on_postgres("server")], indirect=True)
@pytest.mark.parametrize(
    ("steps", "words"),
    [
        ([[READ], [TAKE]], "check and write in one step"),
        ([[TAKE.replace("-", "+")], [READ, WRITE.replace("-", "+")]], "read with FOR UPDATE"),
        ([[READ, f"{TAKE} AND free > 0"], ["SELECT 1 FROM courses LIMIT 1", SEAT]], ""),
    ],
)
def test_direct_steps_race_within_a_step_and_between_steps(check, steps, words):
    class Direct(DatabaseService):
        name = "school"
        transaction_isolation = "READ COMMITTED"
        prepare_run = School.transact_run
        rollback_run = None

    warnings = check(flow_of("enrol", Direct(), steps, example=example))[0].warnings
    assert len(warnings) == bool(words), warnings
    assert words in "".join(warnings)


@pytest.mark.parametrize("check", [on_postgres("server")], indirect=True)
@pytest.mark.parametrize("is_direct", [True, False])
def test_the_undos_of_the_last_step_race_too(check, is_direct):
    giving = [READ.replace("free", "free + 1"), WRITE.replace(" - 1", "")]

    class Direct(DatabaseService):
        name = "school"
        transaction_isolation = "READ COMMITTED"
        prepare_run = School.transact_run

        def rollback_run(
            self, db: Session, request: tuple[list[str], Enrolment], result: Enrolment
        ) -> None:
            School.transact_run(self, db, (giving, result))

    school = School()
    taking = Subflow(do=flow_of("take", school, [[TAKE]]), undo=flow_of("give", school, [giving]))

    @Flow.define(services=[taking], example=example)
    async def enrol(tx: Tx, enrolment: Enrolment) -> None:
        await tx.step(taking.prepare, enrolment)

    plenty = f"{SCHEMA} UPDATE courses SET free = 99"
    flow = flow_of("enrol", Direct(), [[TAKE]], example=example) if is_direct else enrol
    assert hazards_of(check(flow, plenty)) == "unlocked_read"


def test_examples_race_while_a_web_service_repeats_its_answers(server, tmp_path):
    class Library(WebService):
        name = "library"

        def transact_lend(self, web: Web, pupil: int) -> int: ...

    @Flow.define(services=[Library(), School()], example=example)
    async def enrol(tx: Tx, enrolment: Enrolment) -> None:
        assert await tx.step("library.lend", enrolment.pupil) == 7
        await tx.step("school.run", ([READ, WRITE], enrolment))

    (tmp_path / "school.sql").write_text(SCHEMA)
    lent = {("lend", encode_plain(0)): StepAnswer("lend", encode_plain(7))}
    harnesses = {"school": Mock(statements=[READ]), "library": Mock(answers=lent)}
    servers = Servers(find_url(server.url), "", tmp_path)
    clean = [ContractReport("school", seed=0, cases=0, checks={}, answers={}, findings=())]
    app = App(flows=[enrol])
    reports = with_races(
        clean, app, ["enrol"], harnesses, servers=servers, jobs=RealJobs(pytest.fail)
    )
    assert hazards_of(reports) == "unlocked_read"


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


@pytest.mark.parametrize("check", [on_postgres("server")], indirect=True)
@pytest.mark.parametrize("driver", DRIVERS)
def test_examples_race_on_every_kind_of_engine(check, driver):
    engine = new_engine("postgresql:///school?host=/missing", driver, poolclass=None)
    kind = AsyncSchool if engine.dialect.is_async else School
    school = type("Engined", (kind,), {"engine": engine})()
    reports = check(flow_of("enrol", school, [[READ, WRITE]], example=example))
    assert hazards_of(reports) == "unlocked_read"


@pytest.mark.parametrize("check", [on_postgres("server")], indirect=True)
def test_examples_race_through_django(check):
    class DjangoSchool(DjangoService):
        name = "school"
        transaction_isolation = "READ COMMITTED"
        commits_last = False

        def transact_run(self, db, request: tuple[list[str], Enrolment]) -> Enrolment:
            with connection.cursor() as cursor:
                cursor.execute("SELECT free FROM courses WHERE id = 0")
                cursor.execute("UPDATE courses SET free = %s - 1", cursor.fetchone())
            return request[1]

    set_up_django()
    reports = check(flow_of("enrol", DjangoSchool(), [[]], example=example))
    assert hazards_of(reports) == "unlocked_read"


@pytest.mark.parametrize("check", [on_postgres("server")], indirect=True)
def test_a_schema_that_can_run_only_once_costs_a_check_but_fails_none(check, tmp_path):
    (tmp_path / "school.sql").write_text(f"{ONLY_ONCE}; {SCHEMA}")
    reports = check(flow_of("enrol", School(), [[READ, WRITE]], example=example))
    assert reports[0].ok is True
    assert reports[0].warnings == ()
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
