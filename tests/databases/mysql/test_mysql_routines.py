"""A MySQL routine that catches XA's refusals fails its step."""

import json
from uuid import uuid4

import pymysql
import pytest

from databases.banks import BanksRig
from databases.dialects import OnMysql, new_database, sql
from hazard_modes import HazardMode, check_no_warning
from raytx import DatabaseService, RaytxError, Refused
from raytx.actors.runtime.databases.protocol import jobs
from raytx.hazards.rules import HazardRules

IGNORE = "DECLARE CONTINUE HANDLER FOR SQLEXCEPTION BEGIN END"
ADD = "INSERT INTO notes VALUES ('note')"
START = "START TRANSACTION"
PAIR = f"{START}; {ADD}; COMMIT"
ROUTINES = {
    "plain": f"{IGNORE}; {ADD}",
    "exits": f"DECLARE EXIT HANDLER FOR SQLEXCEPTION BEGIN END; {PAIR}",
    "undoes": f"{IGNORE}; {START}; {ADD}; ROLLBACK",
    "only_commits": f"{IGNORE}; {ADD}; COMMIT",
    "unguarded": PAIR,
    "unguarded_commit": "COMMIT",
}


class Journal(DatabaseService):
    name = "east"
    transaction_isolation = "READ COMMITTED"
    commits_last = False
    mysql_row_counts = "found"
    init_command = ""

    def connection_options(self):
        return {**super().connection_options(), "init_command": self.init_command}

    def transact_work(self, db: pymysql.Connection, request: int) -> Refused | None:
        self.found = self.work(db)
        return self.found


@pytest.fixture
def url(mysql):
    url = new_database(mysql, "CREATE TABLE notes (name varchar(20))")
    for name, body in ROUTINES.items():
        create(url, name, body)
    yield url
    OnMysql().drop(mysql, url)


@pytest.fixture
def steps(url, steps_of):
    return steps_of(Journal(url))


def create(url, name, body):
    sql(url, f"CREATE PROCEDURE {name}() BEGIN {body}; END")


def send(*statements, result=None):
    def work(db):
        with db.cursor() as cursor:
            for statement in statements:
                cursor.execute(statement)
        return result

    return work


def refusal_of(steps, *statements):
    failure = steps.attempt(send(*statements))
    assert failure.cause is jobs.FailureCause.MISFIT
    assert '"swallowed_refusal"' in failure.message
    return failure.message


def test_an_error_handler_that_a_matching_pair_has_run_skips_no_work(url, steps):
    notes_failure = "DECLARE failed bool DEFAULT false; DECLARE CONTINUE HANDLER FOR SQLEXCEPTION"
    guarded = f"{START}; IF NOT failed THEN {ADD}; END IF; COMMIT"
    create(url, "skips", f"{notes_failure} SET failed = true; {guarded}")
    assert "remove START TRANSACTION" in refusal_of(steps, "CALL skips()")


def test_a_savepoint_passes(url, steps):
    create(url, "own", f"{IGNORE}; {ADD}; SAVEPOINT own; {ADD}; ROLLBACK TO own")
    steps.run(send("CALL own()"))
    assert steps.commit() == ["note"]


def test_any_skipped_statement_fails_its_step_which_changes_nothing(url, steps):
    wrong = [
        PAIR,
        f"{START}; {ADD}",
        f"{ADD}; COMMIT",
        f"{START}; {START}; {ADD}",
        f"{PAIR} AND CHAIN; {ADD}; COMMIT",
        f"{START}; {ADD}; ROLLBACK",
        f"{START}; {ADD}; ROLLBACK AND CHAIN; COMMIT",
        f"{START}; {ADD}; ROLLBACK; {PAIR}",
        f"{PAIR}; TRUNCATE notes",
        f"{PAIR}; DROP TABLE notes; CREATE TABLE other (id int)",
        f"{PAIR}; CREATE TEMPORARY TABLE scratch (id int)",
        f"SET TRANSACTION ISOLATION LEVEL SERIALIZABLE; {PAIR}",
        f"SET autocommit = 0; {PAIR}; SET autocommit = 1",
        f"{START}; {ADD}; CALL exits(); COMMIT",
        f"{START}; CALL undoes(); COMMIT",
        f"{ADD}; CALL unguarded()",
    ]
    for number, body in enumerate(wrong):
        create(url, f"own{number}", f"{IGNORE}; {body}")
        refusal_of(steps, f"CALL own{number}()")
        refusal_of(steps, "CALL plain()", f"CALL own{number}()", "CALL plain()")
        steps.run(send("CALL plain()"))
        assert steps.commit() == ["note"], body


def test_a_failed_step_does_not_count_against_the_next(steps):
    steps.run(send("CALL plain()", "CALL plain()"))
    refusal_of(steps, "CALL exits()")
    refusal_of(steps, "CALL only_commits()")
    refusal_of(steps, "CALL exits()")
    steps.run(send("CALL plain()"))
    assert steps.commit() == ["note"] * 3


def test_boundaries_that_no_routine_has_caught_hide_nothing(url, steps):
    create(url, "truncates", f"{IGNORE}; TRUNCATE notes; TRUNCATE notes")
    for first in ("BEGIN", "CALL unguarded()"):
        for uncaught in (first, "CALL unguarded_commit()"):
            assert "must not end the transaction" in steps.attempt(send(uncaught)).message
        refusal_of(steps, "CALL truncates()")
        steps.attempt(send(first))
        steps.run(send("CALL plain()"))
        assert steps.commit() == ["note"]


@pytest.mark.parametrize("command", ["BEGIN; COMMIT", "COMMIT", "SET sql_select_limit = 1"])
def test_an_init_command_changes_no_verdict(url, steps_of, command):
    create(url, "truncates", f"{IGNORE}; TRUNCATE notes; TRUNCATE notes")
    service = Journal(url)
    service.init_command = command
    steps = steps_of(service)
    for _ in range(2):
        steps.run(send("CALL plain()"))
        assert steps.commit() == ["note"]
        refusal_of(steps, "CALL truncates()")
        assert steps.abort() == []


def test_a_step_keeps_its_own_refusal_or_exception(steps):
    assert steps.attempt(send("CALL plain()", result=Refused("NO"))).code == "NO"
    failure = steps.attempt(lambda db: send("CALL plain()")(db) or 1 / 0)
    assert failure.cause is jobs.FailureCause.RAISED
    assert steps.commit() == []


def test_an_interrupted_step_does_not_count_against_the_next(steps):
    def work(db):
        send("CALL exits()")(db)
        raise SystemExit

    assert isinstance(steps.attempt(work), jobs.Failure)
    steps.run(send("CALL plain()"))
    assert steps.commit() == ["note"]


def test_the_refusal_names_the_routine(url, steps):
    create(url, "nests", "CALL undoes()")
    assert "routine `undoes` has" in refusal_of(steps, "CALL nests()")
    assert "routine `exits` has" in refusal_of(steps, "CALL exits()")
    forgotten = refusal_of(steps, "CALL undoes()", *["DO 1"] * 10)
    assert "routine, perhaps `exits` or `undoes`, has" in forgotten
    assert "`undoes`" in refusal_of(steps, "CALL undoes()", "CALL plain()")


def test_a_user_who_cannot_read_the_statements_gets_no_name(url, steps_of):
    user = uuid4().hex
    sql(url, f"CREATE USER '{user}'")
    readable = sql(
        url,
        "SELECT json_arrayagg(table_name) FROM information_schema.tables "
        "WHERE table_schema = 'performance_schema' AND table_name NOT LIKE 'events_statements%'",
    )
    grants = [f"SELECT ON performance_schema.{table}" for table in json.loads(readable)]
    grants += ["XA_RECOVER_ADMIN ON *.*", "ALL ON *"]
    sql(url, "; ".join(f"GRANT {grant} TO '{user}'" for grant in grants))
    steps = steps_of(Journal(url.replace("//root@", f"//{user}@")))
    assert "a stored routine has caught" in refusal_of(steps, "CALL undoes()")
    steps.run(send("CALL plain()"))
    assert steps.commit() == ["note"]


def test_an_allowed_hazard_passes_without_a_warning(url, steps_of):
    steps = steps_of(Journal(url), HazardRules.of(["swallowed_refusal"]))
    steps.run(send("CALL only_commits()"))
    assert steps.commit() == ["note"]
    assert steps.shared.warnings == []


@pytest.mark.parametrize("mode", HazardMode)
def test_a_query_is_refused_too(mysql, tmp_path, caplog, mode):
    # In a query, these boundaries succeed, so they must not be taken for the two skipped writes.
    body = f"{IGNORE}; {START}; DELETE FROM entries; DELETE FROM accounts; COMMIT; SELECT 1"
    with BanksRig(mysql, tmp_path / "data") as rig:
        rig.app_options = mode.options("east.swallowed_refusal")
        create(rig.urls[0], "report", body)
        before = rig.balances()
        for _ in range(2):
            query = rig.client.query("east", "run", "CALL report()")
            if mode is HazardMode.REFUSED:
                with pytest.raises(RaytxError, match=r"`report`.*east\.swallowed_refusal"):
                    query.answer()
            else:
                assert query.answer() == "1"
        assert rig.balances() == before
    check_no_warning("swallowed_refusal", caplog.messages)
