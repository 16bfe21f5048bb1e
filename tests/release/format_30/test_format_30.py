"""Data formats 30 and 31 have a list of lost orders, and references that begin with a mark."""

import json
from pathlib import Path

import pytest

from needs import on_postgres

from polling import WAIT_S
from raytx import DefiniteError, Operator, TransactionQuery
from raytx.storage.engines import place_at
from raytx.storage.migrations.formats import data_version
from raytx.orchestrator.transaction_log.lost_orders import are_sales_held
from release.caterer import APP, CALLS, baked
from release.postgres_dumps import restore
from release.reading import raytx, unpack, wait_until_ended
from release.sample_date import running_at_its_date

pytestmark = pytest.mark.gate_on_postgres


@pytest.fixture(params=[30, on_postgres(31)])
def folder(request) -> Path:
    return Path(__file__).parents[1] / f"format_{request.param}"


@pytest.fixture
def data(folder, tmp_path, request):
    CALLS.clear()
    if folder.name == "format_30":
        yield unpack("caterer", tmp_path)
        return
    server = request.getfixturevalue("postgres")
    yield place_at(restore("caterer", server, folder)).path
    server.sql("DROP SCHEMA caterer CASCADE")


def test_the_open_work_keeps_its_references_and_the_lost_order_stays_listed(folder, data):
    assert folder.name == f"format_{data_version(place_at(data)).data_format}"
    assert not are_sales_held(place_at(data))
    with running_at_its_date(data, APP) as client:
        operator = Operator(client)
        operator.retry(["repeated"], who="ann", served=["charge"])
        assert client.lookup(key="repeated").applied().answer(WAIT_S).committed
        assert operator.close_loss(who="ann", force=True)
        with pytest.raises(DefiniteError, match="E_KEY_LOST"):
            client.submit("sell", {"customer": "other"}, key="forgotten").outcome(WAIT_S)
        (cake,) = client.transactions(TransactionQuery(flow="bake")).answer(WAIT_S)
        client.signal(baked, True, key=cake.key).answer(WAIT_S)
        wait_until_ended(data)
        assert client.lookup(key="party/cakes").outcome(WAIT_S).value == 1
    references = json.loads((folder / "references.json").read_text())
    assert sorted(CALLS) == [
        ("authorize", "repeated", references["repeated"]),
        ("capture", "host", references["host"]),
        ("capture", "repeated", references["repeated"]),
    ]
    assert raytx(data, "audit", "--app", APP)["ok"]
