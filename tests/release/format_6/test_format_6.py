"""Data formats 6 and 7: abandoned steps, and values with classes and unset fields, still work."""

from __future__ import annotations

from contextlib import closing
from pathlib import Path

import pytest

from needs import on_postgres

from polling import WAIT_S
from raytx.storage.engines import place_at
from raytx.orchestrator.transaction_log.reader import LogReader
from release.ferry import Berth, Crossing, Deck, boarding, cross
from release.postgres_dumps import restore
from release.reading import raytx, unpack, wait_until_ended
from release.sample_date import running_at_its_date, was_woken_by_event

pytestmark = pytest.mark.gate_on_postgres


@pytest.fixture(params=["directory", on_postgres("dump")])
def data(request, tmp_path: Path):
    if request.param == "directory":
        yield unpack("ferry", tmp_path)
        return
    server = request.getfixturevalue("postgres")
    yield place_at(restore("ferry", server, Path(__file__).parents[1] / "format_7")).path
    server.sql("DROP SCHEMA ferry CASCADE")


def test_a_format_6_sample_can_be_read(data: Path) -> None:
    with closing(LogReader(place_at(data).read_log())) as log:
        assert {one.key: one.state for one in log.iterate()} == {"sailed": "committed", "asleep": "preparing"}
        assert log.verify() == []
        assert log.by_key("asleep").flow.abandoned() == {"take": True, "take.2": True}
    assert raytx(data, "audit")["ok"]


def test_the_stored_sleeper_takes_its_event(data: Path) -> None:
    with running_at_its_date(data, "release.ferry:app") as client:
        client.signal(boarding, Crossing(place=Deck(name="2")), key="asleep").answer(WAIT_S)
        assert client.lookup(key="asleep").outcome(WAIT_S).value == ["Deck", "place"]
    assert was_woken_by_event(data, "asleep")


def test_the_sleeper_wakes_with_its_original_input(data: Path) -> None:
    with running_at_its_date(data, "release.ferry:app") as client:
        client.signal(boarding, Crossing(place=Deck(name="2")), key="asleep").answer(WAIT_S)
        asleep = client.submit(cross, Crossing(place=Deck(name="2")), key="asleep")
        sailed = client.submit(cross, Crossing(place=Berth(name="1"), note=None), key="sailed")
        assert asleep.outcome(WAIT_S).value == ["Deck", "place"]
        assert sailed.outcome(WAIT_S).value == ["Berth", "note", "place"]
        wait_until_ended(data)
    audit = raytx(data, "audit")
    assert (audit["ok"], audit["open"], audit["committed"]) == (True, 0, 2)
