"""In data formats 26 and 27, the log names the databases that may have a decision which it lacks."""

from contextlib import closing
from pathlib import Path

import pytest

from polling import WAIT_S
from raytx import connect
from raytx.storage.engines import place_at
from raytx.storage.migrations.formats import data_version
from raytx.orchestrator.transaction_log.reader import LogReader
from release import bakery
from release.postgres_dumps import load, restore
from release.reading import raytx, unpack

pytestmark = pytest.mark.gate_on_postgres

FOLDER = Path(__file__).parent


@pytest.fixture(params=[26, 27])
def sample(request, postgres, tmp_path: Path, monkeypatch):
    monkeypatch.setenv("RAYTX_OVEN_URL", f"{postgres.url}&options=-csearch_path%3Dbakery_tables")
    if request.param == 26:
        load("bakery", postgres, FOLDER)
        yield 26, unpack("bakery", tmp_path)
    else:
        yield 27, place_at(restore("bakery", postgres, FOLDER.with_name("format_27"))).path
    postgres.sql("DROP SCHEMA IF EXISTS bakery, bakery_tables CASCADE")


def test_a_decision_is_copied_from_its_receipt_and_a_sleeper_commits(
    sample: tuple[int, Path], postgres
) -> None:
    number, data = sample
    assert data_version(place_at(data)).data_format == number
    with closing(LogReader(place_at(data).read_log())) as log:
        assert log.by_key("bun").decided is None
    with connect(data, app=bakery.app, in_process=True) as client:
        client.signal(bakery.collected, True, key="cake").answer(WAIT_S)
        for sale, name in enumerate(("bread", "bun", "cake"), 1):
            assert client.lookup(key=name).applied().answer(WAIT_S).value == sale
            assert client.query("stamps", "of", name).answer() == 1
    assert postgres.sql("SELECT array_agg(name ORDER BY id) FROM bakery_tables.pastries") == [
        "bread",
        "bun",
        "cake",
    ]
    assert raytx(data, "audit", "--app", "release.bakery:app")["ok"]
