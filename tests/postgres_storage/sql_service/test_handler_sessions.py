"""Every `SqlService` handler starts with fresh session state, in a deployment or on the bench."""

from __future__ import annotations

from contextlib import suppress
from decimal import Decimal

import psycopg
import pytest
from psycopg.types.json import set_json_loads
from psycopg.types.numeric import FloatLoader

from postgres_storage.scripted_sql_service import ERROR, NO, YES, Database, Done, Scripted
from raytx import Refused
from raytx.testing import SqlServiceBench

# Each trigger appends its table's name to `fired`
TRIGGERS = """
CREATE TABLE fired (name text); CREATE TABLE early (); CREATE TABLE late ();
CREATE FUNCTION fire() RETURNS trigger LANGUAGE plpgsql AS
    'BEGIN INSERT INTO fired VALUES (TG_TABLE_NAME); RETURN NULL; END';
CREATE CONSTRAINT TRIGGER "{early}" AFTER INSERT ON early DEFERRABLE INITIALLY IMMEDIATE
    FOR EACH ROW EXECUTE FUNCTION fire();
CREATE CONSTRAINT TRIGGER late AFTER INSERT ON late DEFERRABLE INITIALLY DEFERRED
    FOR EACH ROW EXECUTE FUNCTION fire()"""
SERVER_STATE = """
SELECT array(SELECT name FROM pg_cursors WHERE name NOT IN ('', 'raytx_guard')),
    array(SELECT name FROM pg_prepared_statements WHERE from_sql),
    array(SELECT pg_listening_channels()),
    array(SELECT objid FROM pg_locks WHERE pid = pg_backend_pid() AND objsubid = 1),
    array(SELECT relname FROM pg_class WHERE relnamespace = pg_my_temp_schema())"""


@pytest.fixture
def database(postgres_url):
    with Database(postgres_url) as made:
        yield made


@pytest.fixture(params=["deployment", "bench"])
def run(request, database):
    """Runs handlers one after the other, in one round; returns whether each one's step is kept."""
    numbers = iter(range(1, 100))
    if request.param == "deployment":
        owner = database.open()

        def in_a_round(*plans):
            planned = {next(numbers): plan for plan in plans}
            owner.plans |= planned
            statuses = owner.run(*planned)
            assert ERROR not in statuses, owner.replies
            return [status is not NO for status in statuses]

        yield in_a_round
        return
    service = Scripted()
    with SqlServiceBench(service, database.data) as bench:

        def on_the_bench(*plans):
            planned = {next(numbers): plan for plan in plans}
            service.plans |= planned
            return [bench.prepare(str(one), "x", {"number": one}) == Done() for one in planned]

        yield on_the_bench


def test_triggers_fire_at_their_declared_time(database, run):
    database.other.execute(TRIGGERS.format(early='An ""odd""; name'))
    seen = []

    def insert(db):
        db.execute("INSERT INTO early DEFAULT VALUES; INSERT INTO late DEFAULT VALUES")
        seen.append(sorted(name for (name,) in db.execute("DELETE FROM fired RETURNING name")))

    def defer_and_refuse(db):
        # PostgreSQL does not undo this with the enclosing savepoint
        with db.transaction():
            db.execute("SET CONSTRAINTS ALL DEFERRED")
        return Refused("NO")

    kept = run(insert, insert, "SET CONSTRAINTS ALL IMMEDIATE", insert, defer_and_refuse, insert)
    assert kept == [True, True, True, True, False, True]
    # A deferred trigger fires when its handler returns, so the next handler finds its row
    assert seen == [["early"], *[["early", "late"]] * 3]


def test_the_bench_follows_the_constraints_that_a_test_creates_and_drops(database):
    service = Scripted()
    service.plans[1] = lambda db: (
        db.execute("INSERT INTO early DEFAULT VALUES")
        and Done(text=db.execute("SELECT count(*)::text FROM fired").fetchone()[0])
    )
    with SqlServiceBench(service, database.data) as bench:
        bench.db.execute(TRIGGERS.format(early="early"))
        assert bench.prepare("a", "x", {"number": 1}).text == "1"
        bench.db.execute("DROP TRIGGER early ON early")
        assert bench.prepare("b", "x", {"number": 1}).text == "1"


def test_a_trigger_whose_timing_cannot_be_restored_fails_only_its_own_steps(database):
    database.other.execute(TRIGGERS.format(early="late"))
    owner = database.open()
    owner.plans |= {2: "INSERT INTO early DEFAULT VALUES", 3: "INSERT INTO late DEFAULT VALUES"}
    try:
        assert owner.run(1, 2, 3) == [YES, ERROR, YES]
        assert "trigger late on early" in owner.replies[1].message
    finally:
        database.other.execute("ALTER TABLE early RENAME CONSTRAINT late TO early")
    assert owner.run(4, 2) == [YES, YES]


def change_session(db, notices: list) -> None:
    db.adapters.register_loader("numeric", FloatLoader)
    set_json_loads(lambda _: "changed", db)
    db.add_notice_handler(notices.append)
    db.add_notify_handler(notices.append)
    db.prepare_threshold = None
    db.prepared_max = 1
    db.tenant = "acme"
    db.execute(
        'SELECT pg_advisory_lock(7), pg_advisory_lock(7); PREPARE "My plan" AS SELECT 1; '
        "DECLARE held CURSOR WITH HOLD FOR SELECT 1; LISTEN news"
    )


def assert_new_session(db) -> None:
    assert db.execute("SELECT 0.1, '1'::json").fetchone() == (Decimal("0.1"), 1)
    assert (db.prepare_threshold, db.prepared_max, hasattr(db, "tenant")) == (5, 100, False)
    assert db.execute(SERVER_STATE).fetchone() == ([], [], [], [], [])
    db.execute("DO $$ BEGIN RAISE WARNING 'for nobody'; END $$; NOTIFY news")
    with pytest.raises(psycopg.errors.ObjectNotInPrerequisiteState), db.transaction():
        db.execute("SELECT lastval()")


@pytest.mark.parametrize("result", [None, Refused("NO")])
def test_session_state_set_by_a_handler_is_reset_afterwards(database, run, result):
    database.other.execute("CREATE SEQUENCE numbers")
    notices = []

    def change(db):
        change_session(db, notices)
        db.execute(
            "SELECT nextval('numbers'); CREATE TEMP TABLE scratch AS SELECT 1; "
            "DECLARE reading CURSOR FOR TABLE scratch"
        )
        return result

    assert run(change, assert_new_session, change) == [not result, True, not result]
    assert database.other.execute("SELECT pg_try_advisory_xact_lock(7)").fetchone() == (True,)
    assert run(assert_new_session) == [True]
    assert notices == []


def test_session_state_set_by_a_query_is_reset_afterwards(database):
    owner = database.open()
    notices = []
    owner.plans[1] = assert_new_session
    owner.query(lambda db: change_session(db, notices))
    assert database.other.execute("SELECT pg_try_advisory_xact_lock(7)").fetchone() == (True,)
    assert owner.run(1) == [YES]
    assert notices == []

    service = Scripted()
    with SqlServiceBench(service, database.data) as bench:
        service.plans |= {0: lambda db: change_session(db, notices), 1: assert_new_session}
        bench.query("q", {"number": 0})
        assert bench.prepare("a", "x", {"number": 1}) == Done()
        assert notices == []


def test_closing_all_cursors_in_one_handler_does_not_allow_the_next_handler_to_commit(database):
    def commit(db):
        with suppress(psycopg.Error):
            db.execute("COMMIT")

    owner = database.open()
    owner.plans |= {1: "CLOSE ALL", 2: commit}
    assert owner.run(1, 2) == [YES, ERROR]
    assert database.effects() == [1]
