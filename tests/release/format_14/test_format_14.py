"""Data formats 14 and 15: a started flow keeps its derived idempotency keys."""

from __future__ import annotations

from pathlib import Path

import pytest

from needs import on_postgres

from polling import WAIT_S
from raytx.deploy.record import poll
from raytx.storage.engines import place_at
from raytx.storage.migrations.formats import data_version
from release import magazine
from release.postgres_dumps import restore
from release.reading import raytx, unpack
from release.sample_date import running_at_its_date, was_woken_by_event

pytestmark = pytest.mark.gate_on_postgres


@pytest.fixture(params=["directory", on_postgres("dump")])
def data(request, tmp_path: Path):
    if request.param == "directory":
        yield unpack("magazine", tmp_path)
        return
    server = request.getfixturevalue("postgres")
    yield place_at(restore("magazine", server, Path(__file__).parents[1] / "format_15")).path
    server.sql("DROP SCHEMA magazine CASCADE")


def test_the_capture_has_the_key_of_the_stored_authorization(data: Path) -> None:
    place = place_at(data)
    assert data_version(place) == ("0.3.0", 15 if place.is_shared else 14)
    magazine.captured.clear()
    with running_at_its_date(data, magazine.app) as client:
        client.signal("printed", {"number": 2}, key="issue/2").answer(WAIT_S)
        outcome = client.lookup(key="issue/2").outcome(WAIT_S)
        assert (
            poll(lambda: magazine.captured.get(2), bool, WAIT_S, 0.02)
            == outcome.results["charge"]["key"]
        )
    assert not magazine.captured[2].startswith(outcome.transaction)
    assert was_woken_by_event(data, "issue/2")
    assert raytx(data, "audit")["ok"]
