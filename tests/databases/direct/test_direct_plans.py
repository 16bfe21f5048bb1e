"""The planned statements of direct steps work with any driver, and behind a pooler."""

from contextlib import nullcontext

import psycopg
import pytest
from psycopg.conninfo import conninfo_to_dict
from sqlalchemy.ext.asyncio import AsyncSession

from databases.banks import ONCE, sql
from databases.stacks import new_engine
from postgres_storage.pgbouncer import pgbouncer
from raytx import DatabaseService

pytestmark = pytest.mark.gate_on_postgres

NOTE_UPDATES = """CREATE TABLE seen (level text);
CREATE FUNCTION see() RETURNS trigger LANGUAGE plpgsql AS $$ BEGIN
    INSERT INTO seen VALUES (current_setting('transaction_isolation')); RETURN NULL;
END $$;
CREATE TRIGGER see AFTER UPDATE OR DELETE ON raytx_receipts FOR EACH ROW EXECUTE FUNCTION see()"""


class AsyncTill(DatabaseService):
    name = "east"
    transaction_isolation = "READ COMMITTED"

    async def prepare_pay(self, db: AsyncSession, amount: int) -> None: ...

    async def rollback_pay(self, db: AsyncSession, amount: int, result: None) -> None: ...


class TidyTill(DatabaseService):
    name = "east"
    connections_max = 1

    def prepare_pay(self, db: psycopg.Connection, amount: int) -> None:
        db.execute("SELECT tidy()" if amount else "SELECT 1")

    def rollback_pay(self, db: psycopg.Connection, amount: int, result: None) -> None: ...


async def pay(tx, amount):
    await tx.step("east.pay", amount, prepare_retry=ONCE)


@pytest.mark.parametrize("is_pooled", [False, True])
def test_asyncpg_marks_each_commit_once_and_at_read_committed(rig, is_pooled):
    url = rig.urls[0]
    name = conninfo_to_dict(url)["dbname"]
    sql(url, f"ALTER DATABASE {name} SET default_transaction_isolation = 'serializable'")
    way = pgbouncer(rig.server, url, pool_mode="transaction") if is_pooled else nullcontext(url)
    with way as address:
        parts = {"port": 5432} | conninfo_to_dict(address)
        text = "postgresql://{user}@/{dbname}?host={host}&port={port}".format(**parts)
        rig.east = type("Till", (AsyncTill,), {"engine": new_engine(text, "asyncpg")})()
        assert rig.run(pay, 1).committed
        sql(url, NOTE_UPDATES)
        assert rig.run(pay, 1).committed
        rig.stop()
    assert sql(url, "SELECT array_agg(level) FROM seen") == ["read committed"]


def test_a_new_function_that_drops_the_plans_uses_up_no_attempt(rig):
    rig.east = TidyTill(rig.urls[0])
    assert rig.run(pay, 0).committed
    body = "BEGIN EXECUTE 'DEALLOCATE ALL'; END"
    sql(rig.urls[0], f"CREATE FUNCTION tidy() RETURNS void LANGUAGE plpgsql AS $${body}$$")
    assert rig.run(pay, 1).code == ""
