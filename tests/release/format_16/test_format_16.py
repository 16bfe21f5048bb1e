"""Data formats 16 and 17: a hold of several parts keeps its amount, and can be partly undone."""

from __future__ import annotations

from pathlib import Path

import pytest

from needs import on_postgres

from polling import WAIT_S
from raytx.storage.engines import place_at
from raytx.storage.migrations.formats import data_version
from release import outfitter
from release.postgres_dumps import restore
from release.reading import raytx, unpack
from release.sample_date import running_at_its_date, was_woken_by_event

pytestmark = pytest.mark.gate_on_postgres


@pytest.fixture(params=["directory", on_postgres("dump")])
def data(request, tmp_path: Path):
    if request.param == "directory":
        yield unpack("outfitter", tmp_path)
        return
    server = request.getfixturevalue("postgres")
    yield place_at(restore("outfitter", server, Path(__file__).parents[1] / "format_17")).path
    server.sql("DROP SCHEMA outfitter CASCADE")


def test_the_sleeper_undoes_its_attempt_and_commits_the_rest(data: Path) -> None:
    place = place_at(data)
    assert data_version(place) == ("0.3.0", 17 if place.is_shared else 16)
    assert [
        (one["key"], one["amount"]) for one in raytx(data, "holds", "rentals", "mon")["holds"]
    ] == [("monday", 7)]
    assert raytx(data, "holds", "rentals", "tue") == {"holds": [], "total": 0}
    with running_at_its_date(data, outfitter.app) as client:
        client.signal("fewer", {"count": 0}, key="basket", item="2").answer(WAIT_S)
        assert client.lookup(key="basket").applied().answer(WAIT_S).committed
        assert client.query("rentals", "out", {"count": 0}).answer() == {"count": 7}
    assert was_woken_by_event(data, "basket")
    assert raytx(data, "audit")["ok"]
