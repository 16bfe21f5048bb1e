"""A step's session on MySQL is the app's own, or the deploy says how it differs."""

import ssl
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from types import SimpleNamespace
from urllib.parse import quote
from uuid import uuid4

import pymysql
import pytest
from pymysql.constants import CLIENT
from sqlalchemy.orm import Session

from databases.banks import BanksRig
from databases.dialects import OnMysql, new_database, sql
from polling import until
from raytx import App, DatabaseService, DefiniteError, RaytxError, Refused, connect
from raytx.actors.runtime.databases.connector import Connector
from raytx.actors.runtime.databases.mysql.django_options import options_of_django, with_alias
from raytx.actors.runtime.databases.mysql.driver import BareDriver
from raytx.actors.runtime.databases.mysql.options import IGNORED, driver_options, options_of
from raytx.actors.runtime.databases.mysql.statements import statements_in
from raytx.actors.runtime.databases.protocol import jobs
from raytx.deploy.databases.own_databases import refuse_ignored_settings
from raytx.hazards.rules import HazardRules
from raytx_web import after_commit

MYSQL = OnMysql()
ADD = "INSERT INTO notes VALUES ('hunter2')"
SET_LEVEL = "SET TRANSACTION ISOLATION LEVEL SERIALIZABLE"
IGNORE = "DECLARE CONTINUE HANDLER FOR SQLEXCEPTION BEGIN END"


class Notebook(DatabaseService):
    name = "east"
    transaction_isolation = "READ COMMITTED"
    commits_last = False
    mysql_row_counts = "found"
    refusals = {ZeroDivisionError: "ZERO"}

    def transact_work(self, db: pymysql.Connection, request: int) -> Refused | None:
        self.found = self.work(db)
        return self.found if isinstance(self.found, Refused) else None


def transact_save(self, db: Session, request: int) -> None: ...


def notebook(url, **attributes):
    return type("Shop", (Notebook,), attributes)(url)


def refusal_of(service, **options):
    try:
        refuse_ignored_settings(App([service], [], **options))
    except DefiniteError as error:
        return error.message
    return ""


def rows(statement):
    def work(db):
        with db.cursor() as cursor:
            return cursor.execute(statement), *cursor.fetchall()

    return work


@pytest.fixture
def url(mysql):
    yield (url := new_database(mysql, "CREATE TABLE notes (name varchar(20) PRIMARY KEY)"))
    sql(url, "SET GLOBAL init_connect = '', read_only = OFF")
    MYSQL.drop(mysql, url)


@pytest.fixture
def own(url):
    """The URL of an ordinary user, because an administrator skips `init_connect`."""
    sql(url, f"CREATE USER '{(user := uuid4().hex)}'")
    for grant in ("XA_RECOVER_ADMIN ON *.*", "SELECT ON performance_schema.*", "ALL ON *"):
        sql(url, f"GRANT {grant} TO '{user}'")
    return url.replace("//root@", f"//{user}@")


@pytest.mark.parametrize("where", ["init_connect", "init_command"])
@pytest.mark.parametrize(
    ("script", "shown"),
    [
        (
            "SET foreign_key_checks = 0; SET lc_time_names = 'de_DE'",
            "@@foreign_key_checks, monthname(20200301)",
        ),
        (
            "SET @a = 1.50, @b = 1e0, @c = X'ff', @d = _latin1'a', @e = NULL",
            "@a, @b, @c, collation(@d), @e",
        ),
        (
            "SET sql_safe_updates = 1, sql_select_limit = 1, max_join_size = 1000000",
            "@@sql_safe_updates, @@sql_select_limit, @@sql_big_selects, @@max_join_size",
        ),
        (
            "SET sql_mode = 'ANSI,NO_BACKSLASH_ESCAPES', long_query_time = 0.5, autocommit = 0",
            "@@sql_mode, @@long_query_time",
        ),
        ("CALL set_up()", "@@auto_increment_increment, @tenant"),
    ],
)
def test_every_flow_has_the_settings_of_a_new_connection(
    url, own, steps_of, *, where, script, shown
):
    sql(url, "CREATE PROCEDURE set_up() SET auto_increment_increment = 3, @tenant = 'ann'")
    if where == "init_connect":
        sql(url, f'SET GLOBAL init_connect = "{script}"')
    else:
        own += f"&init_command={quote(script)}"
    (plain,) = MYSQL.rows(own, f"SELECT {shown}")
    steps = steps_of(Notebook(own))
    for end in (steps.commit, steps.abort, steps.commit):
        assert repr(steps.run(rows(f"SELECT {shown}"))) == repr((1, tuple(plain)))
        end()
    steps.service.check_database()
    assert not refusal_of(steps.service)


@pytest.mark.parametrize("statement", ["SET ROLE ALL", "/*!80000 SET ROLE ALL */"])
def test_a_role_ends_with_its_flow(url, own, steps_of, statement):
    role = uuid4().hex
    user = options_of("", own)["user"]
    sql(url, f"CREATE ROLE '{role}'; GRANT '{role}' TO '{user}'")
    steps = steps_of(Notebook(own))
    steps.run(rows(statement))
    steps.commit()
    assert steps.run(rows("SELECT CURRENT_ROLE()")) == (1, ("NONE",))


@pytest.mark.parametrize(
    ("query", "init_connect", "words"),
    [
        ("compress=1", "", "`compress`"),
        ("autocommit=true", "", "`autocommit`"),
        ("read_timeout=5", "", "statement_timeout_ms"),
        ("client_flag=32", "", "`client_flag`"),
        ("init_command=SET max_execution_time%3D5000", "", "statement_timeout_ms"),
        ("", "SET innodb_lock_wait_timeout = 7", "lock_timeout_ms"),
        ("", "PREPARE one FROM 'DO 1'", "only the variables"),
        ("", "CALL privileged()", "binlog_row_image"),
    ],
)
def test_a_setting_that_no_step_gets_is_named(url, own, query, init_connect, words):
    sql(url, "CREATE PROCEDURE privileged() SET binlog_row_image = 'MINIMAL'")
    sql(url, f'SET GLOBAL init_connect = "{init_connect}"')
    service = Notebook(f"{own}&{query}")
    service.check_database()
    assert words in refusal_of(service)
    assert not refusal_of(service, allow=["east.ignored_setting"])


@pytest.mark.parametrize(
    ("query", "attributes", "words"),
    [
        ("init_command=DO 1%3BSELEC", {}, "statement 2 of its init_command"),
        ("charset=utf9", {}, "charset must name"),
        ("", {"mysql_row_counts": "matched"}, "not 'matched'"),
        ("", {"mysql_row_counts": "changed", "transact_save": transact_save}, "in transact_save"),
    ],
)
def test_a_setting_that_cannot_work_is_refused(url, query, attributes, words):
    with pytest.raises(DefiniteError, match=words):
        notebook(f"{url}&{query}", **attributes).check_database()


@pytest.mark.parametrize(("choice", "count"), [("changed", 0), ("found", 1), (None, 1)])
def test_a_service_chooses_its_row_counts(url, steps_of, choice, count):
    steps = steps_of(notebook(url, mysql_row_counts=choice))
    upsert = rows(f"{ADD} ON DUPLICATE KEY UPDATE name = name")
    assert [steps.run(upsert), steps.run(upsert)] == [(1,), (count,)]
    assert ("mysql_row_counts" in refusal_of(steps.service)) == (choice is None)
    assert not refusal_of(notebook(url, mysql_row_counts=None, transact_work=transact_save))


def test_the_flags_of_an_alias_do_not_change_the_row_counts():
    given = {"database": "shop", "client_flag": CLIENT.MULTI_STATEMENTS}
    options = options_of_django(
        "east", SimpleNamespace(Database=pymysql, get_connection_params=given.copy)
    )
    assert options["client_flag"] == CLIENT.MULTI_STATEMENTS | CLIENT.FOUND_ROWS
    assert "FOUND_ROWS" in options[IGNORED][0]


def test_the_deploy_is_refused_without_row_counts(url, tmp_path):
    app = App([notebook(url, mysql_row_counts=None)], [])
    with pytest.raises(DefiniteError, match="set mysql_row_counts"):
        connect(tmp_path, app=app, in_process=True)


@pytest.mark.parametrize(
    "work",
    [
        rows("CALL undoes()"),
        rows("SELECT sorts()"),
        rows("CALL isolates()"),
        lambda db: (rows("PREPARE one FROM 'CALL undoes()'")(db), rows("EXECUTE one")(db)),
        lambda db: rows("CALL undoes()")(db) and Refused("FAILED"),
        lambda db: rows("CALL undoes()")(db) and 1 / 0,
    ],
)
def test_a_routine_that_catches_a_refusal_of_xa_fails_only_its_step(url, steps_of, work):
    sql(url, f"CREATE PROCEDURE undoes() BEGIN {IGNORE}; {ADD}; ROLLBACK; END")
    sql(url, f"CREATE PROCEDURE isolates() BEGIN {IGNORE}; {SET_LEVEL}; END")
    body = f"{IGNORE}; CREATE TEMPORARY TABLE one (id int); RETURN 1"
    sql(url, f"CREATE FUNCTION sorts() RETURNS int DETERMINISTIC BEGIN {body}; END")
    steps = steps_of(Notebook(url))
    for _ in range(2):
        failure = steps.attempt(work)
        assert failure.cause is jobs.FailureCause.MISFIT
        assert '"swallowed_refusal"' in failure.message
        steps.run(rows("DO 1"))
        assert steps.commit() == []
    lenient = steps_of(Notebook(url), HazardRules.of(["swallowed_refusal"]))
    assert isinstance(lenient.attempt(work), jobs.Answer)


def test_a_routine_that_catches_a_refusal_fails_its_query(mysql, tmp_path):
    refused = SET_LEVEL, "CREATE TEMPORARY TABLE one (id int)", "DELETE FROM entries"
    with BanksRig(mysql, tmp_path / "data") as rig:
        for number, statement in enumerate(refused):
            body = f"BEGIN {IGNORE}; {statement}; SELECT 1; END"
            sql(rig.urls[0], f"CREATE PROCEDURE report{number}() {body}")
            with pytest.raises(RaytxError, match="swallowed_refusal"):
                rig.client.query("east", "run", f"CALL report{number}()").answer()
            assert rig.client.query("east", "run", "SELECT 1").answer() == "1"


def test_a_routine_may_use_a_savepoint_instead(url, steps_of):
    body = f"{IGNORE}; SAVEPOINT own; {ADD}; {ADD}; ROLLBACK TO own"
    sql(url, f"CREATE PROCEDURE undoes() BEGIN {body}; END")
    steps = steps_of(Notebook(url))
    steps.run(rows("CALL undoes()"))
    assert steps.commit() == []


@pytest.mark.parametrize(
    ("table", "row"),
    [("instruments", "name = 'error'"), ("actors", "true"), ("consumers", "name LIKE 'thread%'")],
)
def test_the_deploy_says_if_the_server_does_not_count_errors(url, table, row):
    switch = f"UPDATE performance_schema.setup_{table} SET enabled = '{{}}' WHERE {row}"
    sql(url, switch.format("NO"))
    try:
        assert "instrument `error`" in refusal_of(Notebook(url))
    finally:
        sql(url, switch.format("YES"))


@pytest.mark.parametrize("setting", ["read_only", "super_read_only"])
@pytest.mark.parametrize("end", [None, {"commit": 1}, {"rollbacks": (1,)}])
def test_nothing_is_written_to_a_read_only_server(url, steps_of, setting, end):
    steps = steps_of(Notebook(url))
    steps.run(rows(ADD))
    assert end is None or steps.seal() is None
    sql(url, f"SET GLOBAL {setting} = ON")
    before = MYSQL.rows(url, "SHOW BINARY LOG STATUS")
    failure = steps._lane.do(jobs.Finish(steps._id, **end)) if end else steps.seal()
    assert failure.code == "E_UNAVAILABLE"
    assert "read-only" in failure.message
    assert MYSQL.rows(url, "SHOW BINARY LOG STATUS") == before
    sql(url, "SET GLOBAL read_only = OFF")
    assert steps._finish(commit=1) == (["hunter2"] if end else [])


def test_the_locks_of_another_program_are_listed_at_most_once(url, steps_of):
    def scans():
        for _ in range(3):
            watcher.waits()
        return sum("engine_transaction_id =" in one for one in sent)

    steps = steps_of(Notebook(url))
    sent = []
    with (
        closing(Connector(steps.service).connect(steps.shared.store)) as watcher,
        ThreadPoolExecutor() as pool,
        MYSQL.transaction(url) as holder,
    ):
        send = watcher.link.real.send
        watcher.link.real.send = lambda text: sent.append(text) or send(text)
        holder.execute(ADD)
        pool.submit(sql, url, ADD)
        until(lambda: sql(url, "SELECT count(*) FROM performance_schema.data_lock_waits"))
        assert scans() == 0
        steps.run(rows("DO 1"))
        assert scans() == 1


def test_the_error_of_a_callback_quotes_no_value(url, steps_of, monkeypatch):
    logged = []
    lane = "raytx.actors.runtime.databases.lanes.lane"
    monkeypatch.setattr(f"{lane}.log_event", lambda *_, **fields: logged.append(fields))
    steps = steps_of(Notebook(url))

    def add_now_and_after_commit(db):
        rows(ADD)(db)
        after_commit(lambda: sql(url, ADD))

    steps.run(add_now_and_after_commit)
    steps.commit()
    assert "duplicate entry" in str(logged)
    assert "hunter2" not in str(logged)


def test_certificates_are_loaded_only_when_they_are_new(mysql, tmp_path, monkeypatch):
    def context(query):
        options = driver_options(options_of("", f"mysql://a@127.0.0.1/b?{query}"))
        return BareDriver(**options, defer_connect=True).ctx

    monkeypatch.setattr(ssl.SSLContext, "load_default_certs", pytest.fail)
    assert context("").verify_mode == ssl.CERT_NONE
    ca = tmp_path / "ca.pem"
    text = (mysql.directory / "data/ca.pem").read_text()
    ca.write_text(text)
    first = context(f"ssl_ca={ca}")
    assert first is context(f"ssl_ca={ca}")
    ca.write_text(text + "\n")
    assert context(f"ssl_ca={ca}") is not first


def of_alias(**given):
    driver = SimpleNamespace(__name__="MySQLdb")
    return options_of_django("", SimpleNamespace(Database=driver, get_connection_params=given.copy))


def test_an_option_file_is_read_as_by_mysqlclient(tmp_path):
    (tmp_path / "more.cnf").write_text("[shop]\nssl-mode = REQUIRED\nreconnect\n[other]\nport = 1")
    file = tmp_path / "my.cnf"
    file.write_text(
        f'[client]\nuser = ann\npassword = "a #\\\\b" # old\n!include {tmp_path}/more.cnf'
    )
    found = of_alias(user="bob", read_default_file=str(file), read_default_group="shop")
    assert found.items() >= {"user": "bob", "password": "a #\\b", "ssl_mode": "REQUIRED"}.items()
    assert "port" not in found
    assert found[IGNORED] == (f"`reconnect` in {file} is ignored",)


def test_a_url_overrides_only_the_settings_that_it_has(url, steps_of):
    alias = of_alias(password="other", ssl=True, init_command="SET @a = 1, @b = 1, sql_mode = ''")
    options = with_alias(
        options_of("", f"{url}&sql_mode=ANSI_QUOTES&init_command=SET @b%3D2"), alias
    )
    steps = steps_of(notebook(url, connection_options=lambda _: options))
    assert steps.run(rows("SELECT @a, @b, @@sql_mode")) == (1, (1, 2, "ANSI_QUOTES"))
    assert "`ssl`" in with_alias(options_of("", "mysql://a@127.0.0.1/b"), alias)[IGNORED][0]


def test_a_script_is_split_only_between_its_statements():
    script = "/* a; */ SET @a = ';\\';', `;` = 1-1;; -- b;\n/*! DO 1 */; # c;"
    assert statements_in(script) == ["SET @a = ';\\';', `;` = 1-1", "/*! DO 1 */"]


def on_another_connection(url, script, *, autocommit):
    def work(_):
        options = driver_options(options_of("other", url))
        with pymysql.connect(**options, autocommit=autocommit) as own, own.cursor() as cursor:
            for statement in script:
                own.commit() if statement == "commit()" else cursor.execute(statement)

    return work


@pytest.mark.parametrize("autocommit", [False, True])
@pytest.mark.parametrize(
    "script",
    [
        [ADD, "commit()"],
        ["BEGIN", ADD, "COMMIT"],
        [f"# it's a note\n{ADD}", "SET autocommit = 1"],
        [ADD, "START TRANSACTION"],
        [ADD, "CREATE TABLE others (n int)"],
    ],
)
def test_a_write_on_another_connection_fails_before_it_commits(url, steps_of, script, autocommit):
    steps = steps_of(Notebook(url))
    failure = steps.attempt(on_another_connection(url, script, autocommit=autocommit))
    assert 'add "outside_write"' in failure.message.replace("east.", "")
    assert steps.abort() == []


@pytest.mark.parametrize("autocommit", [False, True])
def test_another_connection_may_read_and_roll_back(url, steps_of, autocommit):
    script = [
        r"SELECT REPLACE ('it\'s; delete from notes', 'a', 'b') FROM notes FOR UPDATE",
        "CREATE TEMPORARY TABLE drafts (n int)",
        "INSERT INTO `drafts` VALUES (1)",
        "BEGIN",
        ADD,
        "ROLLBACK",
        "commit()",
    ]
    steps = steps_of(Notebook(url))
    steps.run(on_another_connection(url, script, autocommit=autocommit))
    assert steps.commit() == []
