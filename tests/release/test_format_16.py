"""Data formats 16 and 17: a hold of several parts keeps its amount, and can be partly undone."""

from __future__ import annotations

import time
from contextlib import closing
from pathlib import Path

import pytest

from polling import WAIT_S
from raytx import connect
from raytx.orchestrator.storage.engines import place_at
from raytx.orchestrator.storage.formats import data_version
from raytx.orchestrator.transaction_log.reader import LogReader
from release import outfitter
from release.postgres_dumps import restore
from release.reading import raytx, unpack


@pytest.fixture(params=["directory", "dump"])
def data(request, tmp_path: Path):
    if request.param == "directory":
        yield unpack("outfitter", tmp_path)
        return
    server = request.getfixturevalue("postgres")
    yield place_at(restore("outfitter", server, Path(__file__).parent / "format_17")).path
    server.sql("DROP SCHEMA outfitter CASCADE")


def test_the_sleeper_undoes_its_attempt_and_commits_the_rest(data: Path) -> None:
    place = place_at(data)
    assert data_version(place) == ("0.3.0", 17 if place.is_shared else 16)
    with closing(LogReader(place.read_log())) as log:
        still_waits = log.by_key("basket").flow.wait.until_ms > (time.time() + 600) * 1_000
    assert [(one["key"], one["amount"]) for one in raytx(data, "holds", "rentals", "mon")["holds"]] == [("monday", 7)]
    assert raytx(data, "holds", "rentals", "tue") == {"holds": [], "total": 0}
    with connect(data, app=outfitter.app, in_process=True) as client:
        # Once the sample is 90 days old, the sleeper wakes by its timeout instead.
        if still_waits:
            client.signal("fewer", {"count": 0}, key="basket", item="2").answer(WAIT_S)
        assert client.lookup(key="basket").applied().answer(WAIT_S).committed
        assert client.query("rentals", "out", {"count": 0}).answer() == {"count": 7}
    assert raytx(data, "audit")["ok"]
