"""A replaced call stays replaced in data formats 18 and 19, and a flow that release 0.3.0 parked for it finishes."""

from pathlib import Path

import pytest

from needs import on_postgres

from polling import WAIT_S
from raytx import connect
from raytx.storage.engines import place_at
from raytx.storage.migrations.formats import data_version
from release import invoicing
from release.postgres_dumps import restore
from release.reading import changes, raytx, unpack

pytestmark = pytest.mark.gate_on_postgres


@pytest.fixture(params=[16, 18, on_postgres(19)])
def sample(request, tmp_path: Path):
    if request.param != 19:
        yield request.param, unpack("invoicing" if request.param == 18 else "stranded", tmp_path)
        return
    server = request.getfixturevalue("postgres")
    yield 19, place_at(restore("invoicing", server, Path(__file__).parents[1] / "format_19")).path
    server.sql("DROP SCHEMA invoicing CASCADE")


def test_the_renewal_commits_with_its_second_invoice_number(sample: tuple[int, Path]) -> None:
    number, data = sample
    assert data_version(place_at(data)).data_format == number
    with connect(data, app=invoicing.app, in_process=True) as client:
        client.signal("confirmed", {"name": "ada"}, key="renewal").answer(WAIT_S)
        outcome = client.lookup(key="renewal").applied().answer(WAIT_S)
    assert (
        outcome.results
        == changes(data, "release.invoicing:app")[-1]["results"]
        == {"next": 2, "charge": 2}
    )
    shown = raytx(data, "show", outcome.transaction)
    assert {step["step"]: step["state"] for step in shown["steps"]} == {
        "next": "COMMITTED",
        "charge": "ROLLED_BACK",
        "charge.r1": "COMMITTED",
    }
    assert "replaces stage 0 onwards; roll back charge" in str(shown)
    assert raytx(data, "audit")["ok"]
