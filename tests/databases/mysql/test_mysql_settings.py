"""Addresses of MySQL, the checks of a deploy, and what `doctor` and `raytx test` make of them."""

import socket
import sys
from contextlib import closing, contextmanager
from types import ModuleType
from urllib.parse import quote
from uuid import uuid4

import pytest
import sqlalchemy as sa
from sqlalchemy.ext.asyncio import AsyncSession

from databases.banks import SCHEMA, Bank, MysqlBank, Script, transfer
from databases.dialects import OnMysql, new_database, sql
from raytx import App, DefiniteError, Flow, WebService
from raytx.actors.runtime.databases.connector import Connector
from raytx.actors.runtime.databases.lanes.lane import DatabaseLane, Shared
from raytx.actors.runtime.databases.mysql.errors import UnfitServer
from raytx.actors.runtime.databases.mysql.link import check_version
from raytx.actors.runtime.databases.protocol import jobs
from raytx.doctor.own_databases import examine_servers
from raytx.storage.postgres.url import find_url
from raytx.testing.contract import flows
from raytx.testing.contract.report import Rule
from raytx.testing.run_all import CheckPlan, run_all

GRANTS = ("XA_RECOVER_ADMIN ON *.*", "SELECT ON performance_schema.*", "ALL ON *")
MYSQL = OnMysql()


@pytest.fixture
def url(mysql):
    yield (url := new_database(mysql))
    MYSQL.drop(mysql, url)


def options(url):
    return MysqlBank("east", url).connection_options()


def refusal_of(url, kind=MysqlBank, **attributes) -> str:
    with pytest.raises(DefiniteError, match="E_CONFIG") as raised:
        type("Shop", (kind,), attributes)("east", url).check_database()
    return raised.value.message


def new_user(url, grants=GRANTS, password="") -> str:
    user = uuid4().hex
    sql(url, f"CREATE USER '{user}' IDENTIFIED BY '{password}'")
    for grant in grants:
        sql(url, f"GRANT {grant} TO '{user}'")
    return url.replace("//root@", f"//{user}:{quote(password, safe='')}@")


@contextmanager
def changed(url, name, value):
    sql(url, f"SET GLOBAL {name} = {value}")
    try:
        yield
    finally:
        sql(url, f"SET GLOBAL {name} = DEFAULT")


@pytest.mark.parametrize(
    ("given", "expected"),
    [
        ("mysql://shop@db2/wallet", {"host": "db2", "user": "shop", "dbname": "wallet"}),
        ("mysql+pymysql://a:p%40s%2Fs@[::1]:3307/b", {"host": "::1", "password": "p@s/s"}),
        ("mysql+mysqldb://a:p@ss@h/b?charset=utf8mb4", {"password": "p@ss", "charset": "utf8mb4"}),
        ("mysql2://a@localhost/b?socket=/run/My.sock", {"unix_socket": "/run/My.sock"}),
        ("mysql://a@%2Frun%2FMy.sock/b", {"unix_socket": "/run/My.sock", "ssl_mode": "DISABLED"}),
        (sa.URL.create("mysql+pymysql", "a", "p +/#", "h", 1, "b"), {"password": "p +/#"}),
    ],
)
def test_the_urls_that_people_have_are_understood(given, expected):
    assert options(given).items() >= expected.items()


@pytest.mark.parametrize(
    ("query", "mode"),
    [
        ("", "PREFERRED"),
        ("ssl_ca=ca.pem", "VERIFY_IDENTITY"),
        ("ssl_ca=ca.pem&ssl_check_hostname=false", "VERIFY_CA"),
        ("ssl_ca=ca.pem&ssl_verify_cert=true", "VERIFY_CA"),
        ("ssl_ca=ca.pem&ssl_verify_cert=false", "REQUIRED"),
        ("ssl-ca=ca.pem&ssl-mode=required", "VERIFY_CA"),
        ("ssl-ca=ca.pem&ssl-mode=VERIFY_CA", "VERIFY_CA"),
        ("ssl_verify_identity=1&ssl_mode=required", "VERIFY_IDENTITY"),
        ("ssl_disabled=false", "PREFERRED"),
    ],
)
def test_a_ca_is_never_ignored_unless_the_url_says_so(query, mode):
    assert options(f"mysql://a@h/b?{query}")["ssl_mode"] == mode


@pytest.mark.parametrize(
    ("given", "words"),
    [
        *((f"mysql://a:1{mark}hunter2@h/b", "%2F") for mark in "/?#"),
        ("mysql://a:hunter2@h", "must have the form"),
        ("mysql://a:hunter2@h/b?sslcert=x", "'sslcert' is unknown"),
        ("mysql://a:hunter2@h/b?ssl_mode=sure", "VERIFY_IDENTITY"),
        ("mysql://a:hunter2@h/b?ssl_verify_cert=maybe", "true or false"),
        ("mysql://a:hunter2@h/b?connect_timeout=soon", "whole number"),
        ("mysql://a:hunter2@/b?socket=/nonexistent&ssl_ca=/nonexistent", "ssl_ca = /nonexistent"),
        ("mariadb+pymysql://a:hunter2@h/b", "MariaDB cannot take part"),
    ],
)
def test_a_bad_url_is_refused_without_showing_its_password(given, words):
    message = refusal_of(given)
    assert words in message
    assert "hunter2" not in message


def test_an_ordinary_user_logs_in_with_any_password(url):
    own = new_user(url, password='pä€ "@:/?#%')
    MysqlBank("east", own).check_database()
    assert "Access denied" in refusal_of(own.replace("%25@", "@"))
    assert "Unknown database" in refusal_of(url.replace("/db_", "/no_"))
    assert sql(url, "SHOW TABLES LIKE 'raytx%'") is None


@pytest.mark.parametrize(
    ("grants", "words"),
    [
        (GRANTS[1:], GRANTS[0]),
        (GRANTS[::2], GRANTS[1]),
        ((*GRANTS[:2], "SELECT, INSERT, DELETE ON *"), "raytx_receipts"),
        ((*GRANTS[:2], "CREATE, SELECT, INSERT ON *"), "raytx_receipts"),
    ],
)
def test_a_missing_privilege_is_named(url, grants, words):
    message = refusal_of(new_user(url, grants))
    assert words in message
    assert " and " not in message


def test_tls_verifies_the_certificate_and_the_host(new_mysql, mysql):
    with socket.create_server(("127.0.0.1", 0)) as free:
        port = free.getsockname()[1]
    with new_mysql(port=str(port), require_secure_transport="ON") as server:
        url = new_user(server.url, password="secret").replace("@/", f"@127.0.0.1:{port}/")
        url = url.partition("?")[0]
        ca = server.directory / "data/ca.pem"
        with closing(
            Connector(MysqlBank("east", f"{url}?ssl_ca={ca}&ssl_mode=verify_ca")).connect()
        ) as own:
            assert own.rows("SHOW STATUS LIKE 'Ssl_version'")[0][1].startswith("TLS")
        # The certificate that MySQL generates names no host.
        assert "mismatch" in refusal_of(f"{url}?ssl_ca={ca}")
        other = mysql.directory / "data/ca.pem"
        assert "verify failed" in refusal_of(f"{url}?ssl_ca={other}&ssl_mode=verify_ca")
        assert "insecure transport" in refusal_of(f"{url}?ssl_disabled=true")


async def transact_wait(self, db: AsyncSession, request: int) -> None: ...


@pytest.mark.parametrize(
    ("attributes", "words"),
    [
        ({"engine": object()}, "pass `db` to your code"),
        ({"transact_wait": transact_wait}, "write `def`"),
        ({"transact_add": Bank.transact_add}, "pymysql.Connection"),
        ({"transaction_isolation": "REPEATABLE READ"}, "can lose updates"),
    ],
)
def test_a_service_that_mysql_cannot_run_is_refused_even_while_the_server_is_down(
    attributes, words
):
    MysqlBank("east", MYSQL.NOWHERE).check_database()
    assert words in refusal_of(MYSQL.NOWHERE, **attributes)


def test_an_engine_for_mysql_needs_a_url_instead():
    assert "give the service a `url`" in refusal_of(
        None, engine=sa.create_engine("mysql+pymysql://")
    )


def test_a_web_service_is_refused():
    class Stock(WebService):
        name = "stock"
        url = MYSQL.NOWHERE
        base_url = "http://127.0.0.1:9"
        secret = "s" * 32

        def transact_take(self, web, sku: str) -> None: ...

    with pytest.raises(DefiniteError, match=r"needs PostgreSQL.*DjangoService instead"):
        Stock().check_database()


@pytest.mark.parametrize(
    ("version", "words"), [("10.11.19-MariaDB-0+deb12u1", "MariaDB"), ("8.0.40", "8.4 or later")]
)
def test_other_servers_are_refused(version, words):
    with pytest.raises(UnfitServer, match=words):
        check_version(version)


def test_a_service_must_name_its_level_whatever_that_of_the_server(url):
    assert "set transaction_isolation" in refusal_of(url, transaction_isolation=None)
    with changed(url, "transaction_isolation", "'READ-COMMITTED'"):
        assert "set transaction_isolation" in refusal_of(url, transaction_isolation=None)


def test_a_table_without_rollbacks_is_refused(url):
    sql(url, "CREATE TABLE log (id int) ENGINE = MyISAM; CREATE VIEW every AS TABLE accounts")
    assert "a write to log: run ALTER TABLE" in refusal_of(url)


def test_hidden_named_locks_are_refused(url):
    switch = (
        "UPDATE performance_schema.setup_instruments SET enabled = '{}' WHERE name LIKE '%/mdl'"
    )
    sql(url, switch.format("NO"))
    try:
        assert "enable the instrument" in refusal_of(url)
    finally:
        sql(url, switch.format("YES"))


@pytest.mark.parametrize(
    ("name", "value"), [("xa_detach_on_prepare", "OFF"), ("binlog_format", "MIXED")]
)
def test_a_wrong_setting_stops_new_transactions_but_not_the_end_of_a_vote(url, name, value):
    service = MysqlBank("east", url)
    with changed(url, name, value), closing(DatabaseLane(Shared(service, "s", {}))) as lane:
        assert f"set the server's {name}" in refusal_of(url)
        assert name in lane.do(jobs.Begin(1, "order")).message
        assert lane.do(jobs.Finish("a" * 32, (1,))) == jobs.Finished(0)


def test_a_server_that_has_become_a_replica_is_left(url):
    with closing(DatabaseLane(Shared(MysqlBank("east", url), "s", {}))) as lane:
        assert lane.do(jobs.Survey()).top == 0
        with changed(url, "read_only", "ON"):
            for job in (jobs.Finish("a" * 32, (), 1), jobs.Survey()):
                assert "read-only" in lane.do(job).message
            MysqlBank("east", url).check_database()


def test_the_doctor_warns_of_a_server_that_does_not_sync(url):
    found = examine_servers(App([MysqlBank("east", url)], []))
    assert [(one.health, one.do) for one in found] == [
        ("ok", ""),
        ("warn", "set innodb_flush_log_at_trx_commit to 1"),
        ("warn", "set sync_binlog to 1"),
    ]


@pytest.fixture
def check(mysql, server, tmp_path, monkeypatch):
    """Run `raytx test` on a flow between a bank on MySQL and one on PostgreSQL."""
    monkeypatch.setattr(flows, "HASH_SEEDS", ())
    (tmp_path / "west.sql").write_text(SCHEMA)
    routine = "\nDELIMITER ;;\nCREATE PROCEDURE twice() BEGIN DO 1; DO 2; END ;;\nDELIMITER ;\n"

    def run(statement, schema=f"{MYSQL.SCHEMA};{routine}", **options):
        async def order(tx, _):
            await transfer(tx, 1)
            await tx.step("east.run", [statement])

        (tmp_path / "east.sql").write_text(schema, errors="surrogateescape")
        services = [MysqlBank("east", pytest.fail), Bank("west", pytest.fail)]
        flow = Flow(name="order", input=Script, run=order, services=services, example=example)
        monkeypatch.setitem(sys.modules, "banks_app", module := ModuleType("banks_app"))
        module.app = App(services, [flow])
        options = {"postgres": find_url(server.url), "mysql": mysql.url, **options}
        plan = CheckPlan("banks_app:app", ignore_attributes=["calls"], schema=tmp_path, **options)
        return {found.rule for report in run_all(plan).contracts for found in report.findings}

    def example(_):
        return {"name": ""}

    yield run
    assert mysql.sql("SHOW DATABASES LIKE 'raytx_test%'") is None


@pytest.mark.parametrize(
    ("statement", "rules"), [("CALL twice()", set()), ("COMMIT", {Rule.ANSWERS, Rule.RUNS})]
)
def test_raytx_test_gives_each_service_its_own_kind_of_server(check, mysql, statement, rules):
    mysql.sql("CREATE DATABASE raytx_test_0123456789abcdef")
    assert check(statement) == rules


def test_raytx_test_takes_any_values_in_a_dump_and_a_url_without_a_database(check, mysql):
    dump = f"""{MYSQL.SCHEMA};
    CREATE TABLE labels (picture blob, advice text);
    INSERT INTO labels VALUES (_binary '\udc82\\0\r', 'it\\'s mild; use daily');"""
    same = "SELECT 1 FROM labels WHERE picture = X'82000D'"
    assert check(same, dump, mysql=mysql.url.replace("/test?", "/?")) == set()


@pytest.mark.parametrize(
    ("options", "words"),
    [
        ({"schema": "-- Ann's\nUSE test; DO 'a'"}, "statement USE"),
        ({"mysql": ""}, "add --mysql URL"),
        ({"postgres": None}, "add --postgres URL"),
        ({"mysql": "mysql://a:hunter2@/b?socket=/nonexistent"}, "use MYSQL_PWD"),
        ({"schema": "USE `test`;\nDROP TABLE accounts;"}, "without --databases"),
        ({"schema": "CREATE TABEL accounts"}, "east.sql: You have an error"),
    ],
)
def test_raytx_test_explains_its_options(check, options, words):
    with pytest.raises(DefiniteError, match=words):
        check("DO 1", **options)


def test_raytx_test_names_a_missing_privilege_and_ignores_the_owners_in_a_dump(check, mysql):
    databases = "ALL ON `raytx_test_%`.*"
    with pytest.raises(DefiniteError, match="XA_RECOVER_ADMIN"):
        check("DO 1", mysql=new_user(mysql.url, [databases]).replace("/test?", "/?"))
    assert mysql.sql("SHOW DATABASES LIKE 'raytx_test%'") is None
    dump = f"""{MYSQL.SCHEMA};
    /*!50001 CREATE */ /*!50013 DEFINER=`gone`@`%` SQL SECURITY DEFINER */
    /*!50001 VIEW one AS SELECT 1 */;
    CREATE DEFINER=`gone`@`%` PROCEDURE shows() TABLE one;"""
    tester = new_user(mysql.url, [databases, *GRANTS[:2]]).replace("/test?", "/?")
    assert check("CALL shows()", dump, mysql=tester) == set()
