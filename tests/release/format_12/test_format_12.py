"""Data formats 12 and 13: a hold and a vote in the log are still understood."""

from __future__ import annotations

from contextlib import closing
from pathlib import Path

import pytest

from needs import on_postgres

from polling import WAIT_S
from raytx.actors.runtime.stored_state.store_reader import StoreReader
from raytx.storage.engines import place_at
from raytx.storage.migrations.formats import data_version
from release.postgres_dumps import restore
from release.reading import raytx, unpack, wait_until_ended
from release.sample_date import running_at_its_date, was_woken_by_event

pytestmark = pytest.mark.gate_on_postgres


@pytest.fixture(params=["directory", on_postgres("dump")])
def data(request, tmp_path: Path):
    if request.param == "directory":
        yield unpack("orchard", tmp_path)
        return
    server = request.getfixturevalue("postgres")
    yield place_at(restore("orchard", server, Path(__file__).parents[1] / "format_13")).path
    server.sql("DROP SCHEMA orchard CASCADE")


def apples(data: Path) -> dict[str, int]:
    with closing(StoreReader(place_at(data).read_service("apples"))) as reader:
        return dict(reader.state().items())


def test_the_sample_lacks_the_commit_that_only_the_log_has(data: Path) -> None:
    place = place_at(data)
    assert data_version(place) == ("0.2.0", 13 if place.is_shared else 12)
    assert apples(data) == {"stock": 8, "sold/ann": 2}
    assert raytx(data, "audit")["ok"]


def test_the_vote_is_redone_and_the_hold_commits(data: Path) -> None:
    with running_at_its_date(data, "release.orchard:app") as client:
        assert client.query("apples", "stock", {}).answer()["count"] == 105
        client.signal("paid", {}, key="held").answer(WAIT_S)
        wait_until_ended(data)
    assert apples(data) == {"stock": 105, "sold/ann": 2, "sold/bob": 3}
    assert was_woken_by_event(data, "held")
    assert raytx(data, "audit")["ok"]
