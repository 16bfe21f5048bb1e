"""A service copes with migrations, with its server's limits, and with unusual settings."""

import gc
from dataclasses import replace

import psycopg
import pytest

from databases.banks import ONCE, Bank, sql, transfer
from polling import WAIT_S
from raytx import DefiniteError

pytestmark = pytest.mark.gate_on_postgres


def log_in(rig, role: str, options: str) -> str:
    sql(rig.urls[0], f"CREATE ROLE {role} LOGIN {options}")
    sql(rig.urls[0], "GRANT ALL ON accounts TO public; GRANT ALL ON SCHEMA public TO public")
    return rig.urls[0].replace("//postgres@", f"//{role}@")


def test_a_frequent_statement_survives_a_new_column(rig):
    read = "SELECT * FROM accounts WHERE id = 3"

    async def order(tx):
        return await tx.step("east.run", [read] * 8, prepare_retry=ONCE)

    assert rig.run(order).value == "3"
    sql(rig.urls[0], "ALTER TABLE accounts ADD note text")
    assert [rig.run(order).message for _ in range(2)] == ["", ""]


def test_a_deferred_constraint_may_be_dropped_between_two_orders(rig):
    async def order(tx):
        return await tx.step("east.add", (0, 1))

    sql(rig.urls[0], "ALTER TABLE entries ADD UNIQUE (account) DEFERRABLE")
    assert rig.run(order).value == 101
    sql(rig.urls[0], "ALTER TABLE entries DROP CONSTRAINT entries_account_fkey")
    assert rig.run(order).value == 102


@pytest.mark.parametrize("encoding", ["SQL_ASCII", "LATIN1"])
def test_a_database_need_not_use_utf8(rig, encoding):
    async def order(tx):
        return await tx.step("east.run", ["SELECT 'café'"])

    name = encoding.lower()
    rig.server.sql(f"CREATE DATABASE {name} ENCODING {encoding} LOCALE 'C' TEMPLATE template0")
    rig.east.url = rig.server.url.replace("/postgres?", f"/{name}?")
    assert rig.run(order, key="注文").value == "café"


def test_logins_may_rotate_if_they_share_a_role(rig):
    async def order(tx):
        await tx.step("east.run", ["SET ROLE NONE"])
        return await transfer(tx, 1)

    log_in(rig, "tellers", "")
    for login in ("monday", "tuesday"):
        rig.east.url = log_in(rig, login, "NOINHERIT IN ROLE tellers")
        rig.server.sql(f"ALTER ROLE {login} SET role = tellers")
        assert rig.run(order).message == ""
        rig.stop()
    assert rig.balances() == [98, 102]


def test_an_isolation_level_in_the_class_is_refused():
    with pytest.raises(DefiniteError, match="attribute transaction_isolation"):
        type("Strict", (Bank,), {"isolation_level": "SERIALIZABLE"})("east", None)


def test_idle_connections_make_room_on_a_full_server(rig):
    rig.east.url = log_in(rig, "scarce", "CONNECTION LIMIT 3")
    for _ in range(2):
        handles = [rig.submit(transfer, 1, account).applied() for account in range(6)]
        assert {one.answer(WAIT_S).message for one in handles} == {""}
    assert rig.client.query(rig.east.query_run, "SELECT 1").answer() == "1"


class Reader(Bank):
    """Fails once, while a generator has a cursor open on the server."""

    has_failed = False

    def transact_peek(self, db: psycopg.Connection, request: None) -> int:
        def accounts():
            with db.cursor("accounts") as cursor:
                yield from cursor.execute("SELECT id FROM accounts")

        rows = accounts()
        (first,) = next(rows)
        if not self.has_failed:
            self.has_failed = True
            raise ValueError
        gc.collect()
        return first


def test_the_cursor_of_a_failed_handler_does_not_disturb_later_steps(rig):
    async def order(tx):
        await transfer(tx, 1)
        await tx.step("east.peek", None, prepare_retry=replace(ONCE, attempts_max=2))

    rig.east = Reader("east", rig.urls[0])
    assert rig.run(order).message == ""
    assert rig.east.calls == 1
