"""A load test of a running deployment needs the service's database for its audit."""

import pytest
from pydantic import BaseModel

from databases.banks import new_database, sql
from raytx import App, DatabaseService, Flow, RaytxError, connect
from raytx.loadgen import run_load


class Order(BaseModel):
    amount: int


class Till(DatabaseService):
    name = "till"
    commits_last = False

    def transact_add(self, db, order: Order) -> None:
        db.execute("INSERT INTO payments VALUES (%s)", [order.amount])


till = Till()


@Flow.define(services=[till], example=lambda number: Order(amount=number))
async def pay(tx, order: Order) -> None:
    await tx.step(till.transact_add, order)


app = App([till], [pay])


@pytest.mark.parametrize("is_missing", [True, False], ids=["no URL", "wrong URL"])
def test_a_load_that_cannot_read_a_database_places_no_order(
    server, tmp_path, monkeypatch, is_missing
):
    url = new_database(server)
    sql(url, "CREATE TABLE payments (amount int)")
    monkeypatch.setenv("RAYTX_TILL_URL", url)
    monkeypatch.setattr("tempfile.tempdir", str(tmp_path))
    data = tmp_path / "data"
    load = {"workload": f"{__name__}:pay", "orders": 2, "concurrency": 1}
    with connect(data, app=f"{__name__}:app", in_process=True):
        assert run_load(data, **load).ok
        monkeypatch.setenv("RAYTX_TILL_URL", "" if is_missing else f"{url}_missing")
        with pytest.raises(RaytxError, match="till"):
            run_load(data, **load)
    assert sql(url, "SELECT count(*) FROM payments") == 2
