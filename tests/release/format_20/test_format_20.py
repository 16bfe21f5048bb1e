"""A saga's replaced step stays replaced in data formats 20 and 21."""

from pathlib import Path

import pytest

from needs import on_postgres

from polling import WAIT_S
from raytx import connect
from raytx.storage.engines import place_at
from raytx.storage.migrations.formats import data_version
from release import declared_invoicing
from release.postgres_dumps import restore
from release.reading import changes, raytx, unpack

pytestmark = pytest.mark.gate_on_postgres


@pytest.fixture(params=[20, on_postgres(21)])
def sample(request, tmp_path: Path):
    if request.param == 20:
        yield 20, unpack("declared_invoicing", tmp_path)
        return
    server = request.getfixturevalue("postgres")
    yield (
        21,
        place_at(
            restore("declared_invoicing", server, Path(__file__).parents[1] / "format_21")
        ).path,
    )
    server.sql("DROP SCHEMA declared_invoicing CASCADE")


def test_the_renewal_commits_with_its_second_invoice_number(sample: tuple[int, Path]) -> None:
    number, data = sample
    assert data_version(place_at(data)).data_format == number
    assert raytx(data, "audit")["ok"]
    for _ in ("while it is open", "once it has ended"):
        with connect(data, app=declared_invoicing.app, in_process=True) as client:
            outcome = client.lookup(key="renewal").applied().answer(WAIT_S)
        assert (
            outcome.results
            == changes(data, "release.declared_invoicing:app")[-1]["results"]
            == {"next": 2, "charge": 2}
        )
    shown = raytx(data, "show", outcome.transaction)
    assert {step["step"]: step["state"] for step in shown["steps"]} == {
        "next": "COMMITTED",
        "charge": "ROLLED_BACK",
        "charge.r1": "COMMITTED",
    }
    assert raytx(data, "audit")["ok"]
