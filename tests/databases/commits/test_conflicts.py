"""At SERIALIZABLE, a lost race costs an order a rerun, and nothing else."""

from concurrent.futures import ThreadPoolExecutor

import pytest
from psycopg import Connection
from psycopg.errors import UniqueViolation
from pydantic import BaseModel

from databases.dialects import new_database, sql
from polling import WAIT_S, until
from raytx import App, DatabaseService, Flow, Tx, connect
from raytx.deploy.databases.open_votes import live_reports
from raytx.lending.loan import LOAN
from raytx.storage.engines import place_at

pytestmark = pytest.mark.gate_on_postgres

TABLES = """
CREATE TABLE visits (number serial);
CREATE TABLE tags (name text PRIMARY KEY CHECK (name <> ''));
CREATE TABLE uses (tag text REFERENCES tags)"""
FAIL_FIRST_COMMIT = """
CREATE FUNCTION fail() RETURNS trigger LANGUAGE plpgsql AS 'BEGIN RAISE serialization_failure; END';
CREATE CONSTRAINT TRIGGER fail AFTER INSERT ON visits INITIALLY DEFERRED
FOR EACH ROW WHEN (new.number = 1) EXECUTE FUNCTION fail()"""
ADD_TAG = "INSERT INTO tags VALUES ('new') ON CONFLICT DO NOTHING"
FIND_TAG = "SELECT name FROM tags WHERE name = 'new'"


class Nothing(BaseModel):
    pass


class Tags(DatabaseService):
    name = "tags"

    def __init__(self, url, tag, **attributes):
        vars(self).update(attributes)
        self.visits = 0
        self.other_program = lambda: None
        self._tag = tag
        super().__init__(url)

    def transact_visit(self, db: Connection, request: Nothing) -> None:
        self.visits += 1
        db.execute("INSERT INTO visits DEFAULT VALUES")
        self.other_program()

    def transact_tag(self, db: Connection, request: Nothing) -> None:
        self._tag(db)


def look_first(db):
    if not db.execute(FIND_TAG).fetchone():
        db.execute("INSERT INTO tags VALUES ('new')")


def insert_first(db):
    try:
        with db.transaction():
            db.execute("INSERT INTO tags VALUES ('new')")
    except UniqueViolation:
        (_,) = db.execute(FIND_TAG).fetchone()


def refer(db):
    db.execute("INSERT INTO uses VALUES ('new')")


def repeat_key(db):
    db.execute("INSERT INTO tags VALUES ('twin'), ('twin')")


def violate_restriction(db):
    """PostgreSQL 18 reports `ON DELETE RESTRICT` with this state, and earlier ones with 23503."""
    db.execute("DO 'BEGIN RAISE restrict_violation; END'")


def violate_check(db):
    db.execute("INSERT INTO tags VALUES ('')")


async def visit_and_tag(tx: Tx, request: Nothing) -> None:
    await tx.step("tags.visit", request)
    await tx.step("tags.tag", request)


def app_of(tags):
    return App(flows=[Flow(name="tag", input=Nothing, run=visit_and_tag, services=[tags])])


def outcome_of(tags, url, data):
    """Place an order, while another program adds the tag between the order's two steps."""
    with ThreadPoolExecutor(1) as other, connect(data, app=app_of(tags), in_process=True) as client:
        # A thread that a handler starts would belong to its step.
        other.submit(int).result()
        tags.other_program = lambda: other.submit(sql, url, ADD_TAG).result()
        return client.submit("tag", Nothing()).outcome(WAIT_S)


@pytest.mark.parametrize("tag", [look_first, insert_first, refer])
def test_a_key_that_is_newer_than_the_snapshot_aborts_no_order(server, tmp_path, tag):
    url = new_database(server, TABLES)
    assert outcome_of(Tags(url, tag), url, tmp_path).code == ""
    assert sql(url, "SELECT count(*) FROM visits") == 1


@pytest.mark.parametrize(
    ("tag", "level", "visits"),
    [
        (repeat_key, "SERIALIZABLE", 2),
        (repeat_key, "READ COMMITTED", 1),
        (violate_restriction, "SERIALIZABLE", 2),
        (violate_check, "SERIALIZABLE", 1),
    ],
)
def test_a_lasting_violation_costs_at_most_one_rerun(server, tmp_path, tag, level, visits):
    url = new_database(server, TABLES)
    tags = Tags(url, tag, transaction_isolation=level)
    assert outcome_of(tags, url, tmp_path).code == "E_SERVICE_ERROR"
    assert tags.visits == visits


def test_a_commit_that_loses_a_conflict_leaves_no_callbacks_behind(server, tmp_path):
    url = new_database(server, f"{TABLES}; {FAIL_FIRST_COMMIT}")
    called = []
    tags = Tags(url, lambda _: LOAN.get().callbacks.append(lambda: called.append(tags.visits)))
    with connect(tmp_path, app=app_of(tags), in_process=True) as client:
        assert client.submit("tag", Nothing()).outcome(WAIT_S).committed
        until(lambda: not live_reports(place_at(tmp_path).record())["tags"].callbacks)
    assert called == [2]
