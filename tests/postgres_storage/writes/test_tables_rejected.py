"""A statement that the server always rejects does not end the store's owner."""

from concurrent.futures import ThreadPoolExecutor

import pytest
from pydantic import BaseModel
from typer.testing import CliRunner

from polling import WAIT_S, until
from postgres_storage.owners import NOW, Log, Service, Stores
from raytx import App, Flow, SerializableService, State, connect
from raytx.cli.main import cli
from raytx.errors import DefiniteError
from raytx.storage.postgres import tables

pytestmark = pytest.mark.gate_on_postgres

ALLOW = "DROP FUNCTION forbid CASCADE"


@pytest.fixture
def stores(postgres_url):
    with Stores(postgres_url) as found:
        yield found


def forbid(stores, what: str) -> None:
    body = "$$ BEGIN RAISE 'forbidden by policy'; END $$"
    stores.rows(f"CREATE FUNCTION forbid() RETURNS trigger LANGUAGE plpgsql AS {body}")
    stores.rows(f"CREATE TRIGGER forbid BEFORE {what} EXECUTE FUNCTION forbid()")


@pytest.mark.parametrize(
    ("kind", "table"), [(Log, "records"), (Log, "days"), (Service, "s1_stock_state")]
)
def test_a_rejected_write_waits_and_says_why(stores, kind, table, monkeypatch):
    monkeypatch.setattr(tables, "SLOW_S", 0)
    owner = stores.open(kind)
    forbid(stores, f"INSERT ON {table}")
    with ThreadPoolExecutor(1) as pool:
        writing = pool.submit(owner.write)
        until(lambda: writing.done() or "forbidden by policy" in owner.tables.waiting_for)
        stores.rows(ALLOW)
        assert [writing.result()] == kind.stored(stores)


def test_a_rejected_purge_does_not_stop_the_log(stores):
    log = stores.open(Log)
    forbid(stores, "DELETE ON acts")
    assert log.store.purge(NOW, 10) == 0
    assert [log.write()] == Log.stored(stores)


def test_a_rejected_state_migration_is_refused(stores):
    service = stores.open(Service)
    txn = service.write()
    forbid(stores, "DELETE ON s1_stock_state")
    with pytest.raises(DefiniteError, match="forbidden by policy"):
        service.tables.replace_state(lambda: iter(()), ("state_migrations", "[]"))
    assert Service.stored(stores) == [txn]


class Item(BaseModel):
    name: str = "pen"


class Stock(SerializableService):
    name = "stock"

    def transact_receive(self, state: State, request: Item) -> Item:
        state.add(request.name, 1)
        return request


async def receive(tx, item: Item) -> None:
    await tx.step("stock.receive", item)


stock = Stock()
app = App(services=[stock], flows=[Flow(name="receive", input=Item, run=receive, services=[stock])])


@pytest.mark.parametrize("table", ["records", "s1_stock_ledger"])
def test_a_rejected_erasure_names_the_cause_and_orders_continue(stores, postgres_url, table):
    words = ["forget", "--key", "1", "--reason", "asked", "--yes", "--data", postgres_url]
    with connect(postgres_url, app=app, in_process=True) as client:
        assert client.submit("receive", {}, key="1").outcome(WAIT_S).committed
        until(lambda: stores.rows("SELECT 1 FROM transactions WHERE ended_sequence > 0"))
        epochs = stores.rows("SELECT sum(epoch) FROM catalog")
        forbid(stores, f"UPDATE ON {table} FOR EACH ROW")
        refused = CliRunner().invoke(cli, [*words, "--timeout", "2"])
        assert "forbidden by policy" in " ".join(refused.output.split())
        assert client.submit("receive", {}).outcome(WAIT_S).committed
        stores.rows(ALLOW)
        assert CliRunner().invoke(cli, words).exit_code == 0
        assert stores.rows("SELECT sum(epoch) FROM catalog") == epochs


def test_the_write_function_has_six_arguments_however_many_columns_it_writes(stores):
    stores.open(Log)
    assert stores.rows("SELECT pronargs FROM pg_proc WHERE oid = 'turn'::regproc") == [(6,)]
