"""Ordinary operations on MySQL, and a program that runs each both plainly and in a flow.

Usage: python -m databases.mysql_operations SOCKET FOLDER DJANGO_DRIVER
Django can load only one driver, so each needs a process. The results go to FOLDER/results.json.
"""

import json
import sys
from collections.abc import Callable
from contextlib import closing
from datetime import UTC, date, datetime, time, timedelta
from decimal import Decimal
from enum import IntEnum
from functools import cache, partial
from importlib import import_module
from pathlib import Path
from typing import Any
from uuid import UUID

import django
import pymysql
import sqlalchemy as sa
from django.conf import settings
from django.db import connection, connections, models, transaction
from django.db.models import F, Sum
from pydantic import RootModel
from pymysql.constants import CLIENT, FIELD_TYPE
from sqlalchemy.orm import Session

from databases.dialects import OnMysql
from polling import WAIT_S
from raytx import App, DatabaseService, DjangoService, Flow, connect

SCHEMA = """
CREATE TABLE items (
    id int AUTO_INCREMENT PRIMARY KEY, name varchar(8) NOT NULL UNIQUE,
    count int CHECK (count >= 0),
    price decimal(5, 2), day date, seen datetime(6), opens time, data json, picture blob,
    tags set('a', 'b'), flag bit(1));
CREATE PROCEDURE twice(INOUT n int) BEGIN SET n = n * 2; SELECT n; END;
CREATE PROCEDURE tolerant() BEGIN
    DECLARE CONTINUE HANDLER FOR 1062 UPDATE items SET count = 9;
    INSERT INTO items (name) VALUES ('pen');
END;
CREATE PROCEDURE commits() BEGIN
    DECLARE CONTINUE HANDLER FOR SQLEXCEPTION BEGIN END;
    START TRANSACTION; UPDATE items SET count = 9; COMMIT;
END;
CREATE PROCEDURE undoes() BEGIN
    DECLARE CONTINUE HANDLER FOR SQLEXCEPTION BEGIN END;
    START TRANSACTION; UPDATE items SET count = 9; ROLLBACK;
END"""
ROWS = """SET sql_mode = ''; DELETE FROM items; INSERT INTO items VALUES
(1, 'pen', 5, 1.5, '2020-02-29', '2020-01-02 03:04:05.6', '09:30', '{"a": [1]}', X'ff00', 'a', 1),
(2, 'old', 0, NULL, '0000-00-00', '0000-00-00', NULL, NULL, NULL, NULL, NULL)"""
INIT_CONNECT = "SET div_precision_increment = 7, time_zone = '+00:00'; SET @region = 'süd'"
SESSION = """SELECT @@sql_mode, @@collation_connection, @@character_set_results, @@time_zone,
@@group_concat_max_len, 1 / 3, @region, @own, 'é'"""


def raw(statement, *values):
    def work(db):
        with db.cursor() as cursor:
            count = cursor.execute(statement, values or None)
            return count, cursor.rowcount, cursor.lastrowid, cursor.fetchall()

    return work


def store(column, value):
    return raw(f"UPDATE items SET {column} = %s WHERE id = 1", value)


def in_turn(*works):
    return lambda db: [work(db) for work in works]


def call_twice(db):
    with db.cursor() as cursor:
        return cursor.callproc("twice", [4]), cursor.fetchall(), bool(cursor.nextset())


INSERT = "INSERT INTO items (id, name) VALUES (%s, %s)"
RAW = {
    "every type": raw("SELECT * FROM items WHERE id = 1"),
    "zero dates": raw("SELECT day, seen FROM items WHERE id = 2"),
    "no rows": raw("SELECT 1 FROM items WHERE id = 9"),
    "insert": raw(INSERT, 3, "cup"),
    "unchanged update": store("count", 5),
    "unchanged upsert": raw(f"{INSERT} ON DUPLICATE KEY UPDATE id = id", 1, "pen"),
    "replace": raw("REPLACE items (id, name) VALUES (1, 'ink')"),
    "many": lambda db: db.cursor().executemany(INSERT, [(3, "a"), (4, "b")]),
    "quotes": store("name", "'\\\"%\n🙂"),
    "bytes as a number": store("count", b"7"),
    "bytes as text": raw("SELECT %s, %s = 'PEN'", b"pen", b"pen"),
    "bytes as JSON": store("data", b'{"b": 2}'),
    "binary": store("picture", b"\x00\xff'\\"),
    "bit": store("flag", b"\x00"),
    "list": raw("SELECT name FROM items WHERE id IN %s ORDER BY id", [1, 2]),
    "set": store("tags", {"a", "b"}),
    "numbers": raw("SELECT %s, %s, %s, %s", 0.1, Decimal("1E+3"), True, 2**63),
    "objects": raw("SELECT %s, %s", UUID(int=1), IntEnum("Size", "S")["S"]),
    "times": raw("SELECT %s, %s, %s", date(2020, 1, 1), time(1, 2), timedelta(days=-1, hours=3)),
    "aware time": store("seen", datetime(2021, 1, 1, tzinfo=UTC)),
    "dict": store("name", {1: 2}),
    "infinity": store("price", float("inf")),
    "duplicate": raw(INSERT, 3, "pen"),
    "no default": raw("INSERT INTO items (id) VALUES (3)"),
    "wrong type": store("count", "many"),
    "out of range": store("price", 2500),
    "check": store("count", -1),
    "null": store("name", None),
    "syntax": raw("SELEC 1"),
    "missing parameter": raw(INSERT, 3),
    "script": raw("DO 1; UPDATE items SET count = 8"),
    "procedure": call_twice,
    "procedure with a handler": raw("CALL tolerant()"),
    "procedure that commits": raw("CALL commits()"),
    "procedure that rolls back": raw("/* billing */ CALL undoes()"),
    "temporary table": raw("CREATE TEMPORARY TABLE scratch (id int)"),
    "named lock": raw("SELECT GET_LOCK('mine', 0)"),
    "same level": raw("SET TRANSACTION ISOLATION LEVEL READ COMMITTED"),
    "other level": raw("/* report */ SET SESSION TRANSACTION ISOLATION LEVEL SERIALIZABLE"),
    "session": raw(SESSION),
}
PLAIN = RAW | {
    "rollback": in_turn(
        store("count", 6), lambda db: db.commit(), store("count", 7), lambda db: db.rollback()
    )
}


def orm(statement):
    return lambda db: db.execute(sa.text(statement)).rowcount


def second_session(bind_of, statement="UPDATE items SET count = 3"):
    def work(db):
        with Session(bind_of(db)) as second:
            orm(statement)(second)
            second.commit()

    return work


def undone_block(work):
    def run(db):
        with db.begin_nested() as block:
            READ(db)
            work(db)
            block.rollback()

    return run


def at_level(level):
    return lambda db: db.connection(execution_options={"isolation_level": level}).closed


READ = orm("SELECT 1")
WRITE = orm("UPDATE items SET count = 5")
SECOND = second_session(lambda db: db.get_bind())
SQLALCHEMY = {
    "unchanged update": WRITE,
    "procedure that commits": orm("CALL commits()"),
    "procedure that rolls back": orm("CALL undoes()"),
    "same level": in_turn(at_level("READ COMMITTED"), WRITE, Session.commit),
    "same level twice": in_turn(*[at_level("READ COMMITTED"), WRITE, Session.commit] * 2),
    "other level": at_level("SERIALIZABLE"),
    "autocommit": at_level("AUTOCOMMIT"),
    "second session": in_turn(READ, SECOND, undone_block(WRITE), Session.commit, Session.rollback),
    "second session first": in_turn(SECOND, WRITE, Session.rollback),
    "second session undone": in_turn(READ, SECOND, Session.rollback),
    "second session undone by a block": undone_block(SECOND),
    "reading session": in_turn(READ, second_session(lambda db: db.bind, "DO 1"), Session.rollback),
    "joined session": in_turn(second_session(lambda db: db.connection()), Session.rollback),
}


@cache
def items():
    class Item(models.Model):  # noqa: DJ008
        name = models.CharField(max_length=8)
        count = models.IntegerField(null=True)
        price = models.DecimalField(max_digits=9, decimal_places=2, null=True)
        day = models.DateField(null=True)
        seen = models.DateTimeField(null=True)
        opens = models.TimeField(null=True)
        data = models.JSONField(null=True)
        picture = models.BinaryField(null=True)

        class Meta:
            app_label = "shop"
            db_table = "items"

    return Item.objects


def in_block(work):
    return transaction.atomic(work)


def after_commit(work):
    return in_block(lambda _: transaction.on_commit(lambda: work(connection)))


def drivers_error(db):
    try:
        db.connection.cursor().execute(INSERT, [1, "pen"])
    except import_module("MySQLdb").IntegrityError as error:
        return error.args


def drivers_dictionary(db):
    with db.connection.cursor(import_module("MySQLdb.cursors").DictCursor) as cursor:
        return cursor.execute("SELECT 1 AS one"), cursor.fetchall()


def description(db):
    with db.cursor() as cursor:
        return cursor.execute("SELECT name FROM items"), cursor.description


DJANGO = RAW | {
    "values": lambda _: items().values().get(id=1),
    "model with zero dates": lambda _: items().values().get(id=2),
    "create": lambda _: items().create(id=3, name="ü", data={"k": "🙂"}, picture=b"\xfe7").id,
    "digits in a blob": lambda _: items().update(picture=b"7"),
    "unchanged save": lambda _: items().get(id=1).save(),
    "expression": lambda _: items().update(count=F("count") + 1),
    "get or create": lambda _: items().get_or_create(name="PEN")[1],
    "aggregate": lambda _: items().aggregate(Sum("price"), Sum("count")),
    "JSON lookup": lambda _: items().filter(data__a__0=1).count(),
    "duration": lambda _: items().filter(id=1).update(seen=F("seen") + timedelta(hours=36)),
    "locking read": in_block(lambda _: items().select_for_update().get(id=1).name),
    "failed block": in_block(lambda _: [items().create(id=id_, name="x") for id_ in (3, 4)]),
    "delete": lambda _: items().filter(id=2).delete(),
    "callback": after_commit(store("tags", {"b"})),
    "driver's error": drivers_error,
    "driver's cursor": drivers_dictionary,
    "driver's method": in_turn(store("count", 1), lambda db: db.connection.info()),
    "description": description,
}
# Shows what the options have done, in a step and in a callback.
PROBE = in_turn(
    raw(SESSION),
    store("count", 5),
    raw("SELECT %s", b"pen"),
    after_commit(raw("UPDATE items SET picture = json_array(@@sql_mode, @own) WHERE id = 1")),
)


def options_to_try(folder):
    file = folder / "my.cnf"
    file.write_text("[client]\ninit-command = \"SET @own = '#'\"\n")
    conversions = import_module("django.db.backends.mysql.base").django_conversions
    return {
        "init_command": {"init_command": "SET sql_mode = 'STRICT_ALL_TABLES', @own = ';'"},
        "two commands": {"init_command": "SET @own = 1; SET group_concat_max_len = 50000;"},
        "names in a command": {"init_command": "SET NAMES utf8mb4 COLLATE utf8mb4_bin"},
        "sql_mode": {"sql_mode": "TRADITIONAL"},
        "sql_mode twice": {"sql_mode": "TRADITIONAL", "init_command": "SET sql_mode = 'ANSI'"},
        "charset": {"charset": "latin1"},
        "collation": {"collation": "utf8mb4_unicode_ci"},
        "client_flag": {"client_flag": CLIENT.IGNORE_SPACE | CLIENT.FOUND_ROWS},
        "conv": {"conv": conversions | {FIELD_TYPE.NEWDECIMAL: float}},
        "binary_prefix": {"binary_prefix": True},
        "compress": {"compress": True},
        "cursorclass": {"cursorclass": import_module("MySQLdb.cursors").SSCursor},
        "option file": {"read_default_file": str(file)},
    }


def outcome_of(work, db):
    try:
        return repr(work(db))
    except Exception as error:  # noqa: BLE001 - its class is the result
        return f"raised {type(error).__name__}"


class OnPymysql(DatabaseService):
    works: dict[str, Callable[[Any], Any]]
    name = "shop"
    transaction_isolation = "READ COMMITTED"
    commits_last = False
    mysql_row_counts = "changed"

    def transact_work(self, db: pymysql.Connection, name: str) -> str:
        return outcome_of(self.works[name], db)

    def plainly(self, work):
        address = {"user": "compared", "database": "compared", "ssl_disabled": True}
        with pymysql.connect(unix_socket=sys.argv[1], **address) as db:
            return (outcome_of(work, db), db.commit())[0]


class OnSqlalchemy(DatabaseService):
    works: dict[str, Callable[[Any], Any]]
    name = "shop"
    transaction_isolation = "READ COMMITTED"
    commits_last = False

    def transact_work(self, db: Session, name: str) -> str:
        return outcome_of(self.works[name], db)

    def plainly(self, work):
        url = self.url.replace("mysql:", "mysql+pymysql:") + "&ssl_disabled=1"
        with Session(sa.create_engine(url, poolclass=sa.NullPool)) as db:
            return (outcome_of(work, db), db.commit())[0]


class OnDjango(DjangoService):
    works: dict[str, Callable[[Any], Any]]
    name = "shop"
    transaction_isolation = "READ COMMITTED"
    commits_last = False

    def transact_work(self, db, name: str) -> str:
        return outcome_of(self.works[name], connection)

    def plainly(self, work):
        connections["default"] = connections.create_connection("default")
        with closing(connection):
            return outcome_of(lambda db: db.ensure_connection() or work(db), connection)


def compare(service, works, folder, as_root):
    """Yield each name with the result and the rows of a plain run, and with those of a flow."""

    async def run(tx, name):
        return await tx.step("shop.work", name.root)

    def in_flow(name):
        outcome = client.submit(flow, flow.input(name)).applied().answer(WAIT_S)
        return outcome.value if outcome.committed else f"{outcome.code}: {outcome.message}"

    def with_rows(run):
        as_root(ROWS)
        return run(), repr(as_root("TABLE items"))

    service.works = works
    service.connections_max = 1
    flow = Flow(name="run", input=RootModel[str], run=run, services=[service])
    allow = ["ignored_setting"] if "compress" in works else []
    with connect(folder / "data", app=App(flows=[flow], allow=allow), in_process=True) as client:
        for name, work in works.items():
            yield name, with_rows(partial(service.plainly, work)), with_rows(partial(in_flow, name))


def main(socket, folder, driver):
    def add(group, service, works):
        found = compare(service, works, folder, as_root)
        results.update({f"{group}: {name}": pair for name, *pair in found})

    url = f"mysql://compared@/compared?unix_socket={socket}"
    results = {}
    as_root = partial(OnMysql().rows, url.replace("compared@", "root@"))
    if driver == "pymysql":
        pymysql.install_as_MySQLdb()
        add("plain", OnPymysql(url), PLAIN)
        add("SQLAlchemy", OnSqlalchemy(url), SQLALCHEMY)
    address = {"NAME": "compared", "USER": "compared", "HOST": socket}
    settings.configure(DATABASES={"default": {"ENGINE": "django.db.backends.mysql", **address}})
    django.setup()
    assert connection.Database.__name__ == driver
    add("Django", OnDjango(), DJANGO)
    for name, options in options_to_try(folder).items():
        connections.settings["default"]["OPTIONS"] = options
        add("OPTIONS", OnDjango(), {name: PROBE})
        add("OPTIONS and URL", OnDjango(url), {f"{name}, first flow": PROBE, name: PROBE})
    (folder / "results.json").write_text(json.dumps(results))


if __name__ == "__main__":
    main(sys.argv[1], Path(sys.argv[2]), sys.argv[3])
