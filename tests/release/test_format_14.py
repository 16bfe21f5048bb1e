"""Data formats 14 and 15: a started flow keeps its derived idempotency keys."""

from __future__ import annotations

import time
from contextlib import closing
from pathlib import Path

import pytest

from polling import WAIT_S
from raytx import connect
from raytx.deploy.record import poll
from raytx.orchestrator.storage.engines import place_at
from raytx.orchestrator.storage.formats import data_version
from raytx.orchestrator.transaction_log.reader import LogReader
from release import magazine
from release.postgres_dumps import restore
from release.reading import raytx, unpack


@pytest.fixture(params=["directory", "dump"])
def data(request, tmp_path: Path):
    if request.param == "directory":
        yield unpack("magazine", tmp_path)
        return
    server = request.getfixturevalue("postgres")
    yield place_at(restore("magazine", server, Path(__file__).parent / "format_15")).path
    server.sql("DROP SCHEMA magazine CASCADE")


def test_the_capture_has_the_key_of_the_stored_authorization(data: Path) -> None:
    place = place_at(data)
    assert data_version(place) == ("0.3.0", 15 if place.is_shared else 14)
    with closing(LogReader(place.read_log())) as log:
        still_waits = log.by_key("issue/2").flow.wait.until_ms > (time.time() + 600) * 1_000
    magazine.captured.clear()
    with connect(data, app=magazine.app, in_process=True) as client:
        # Once the sample is 90 days old, the sleeper wakes by its timeout instead.
        if still_waits:
            client.signal("printed", {"number": 2}, key="issue/2").answer(WAIT_S)
        outcome = client.lookup(key="issue/2").outcome(WAIT_S)
        assert poll(lambda: magazine.captured.get(2), bool, WAIT_S, 0.02) == outcome.results["charge"]["key"]
    assert not magazine.captured[2].startswith(outcome.transaction)
    assert raytx(data, "audit")["ok"]
