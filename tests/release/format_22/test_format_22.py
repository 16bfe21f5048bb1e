"""A part that a rewind has undone stays undone in data formats 22 and 23."""

from pathlib import Path

import pytest

from needs import on_postgres

from polling import WAIT_S
from raytx import connect
from raytx.storage.engines import place_at
from raytx.storage.migrations.formats import data_version
from release import swapping
from release.postgres_dumps import restore
from release.reading import changes, raytx, unpack

pytestmark = pytest.mark.gate_on_postgres


@pytest.fixture(params=[22, on_postgres(23)])
def sample(request, tmp_path: Path):
    if request.param == 22:
        yield 22, unpack("swapping", tmp_path)
        return
    server = request.getfixturevalue("postgres")
    yield 23, place_at(restore("swapping", server, Path(__file__).parents[1] / "format_23")).path
    server.sql("DROP SCHEMA swapping CASCADE")


def test_the_victim_commits_only_its_second_run(sample: tuple[int, Path]) -> None:
    number, data = sample
    assert data_version(place_at(data)).data_format == number
    assert raytx(data, "audit")["ok"]
    with connect(data, app=swapping.app, in_process=True) as client:
        client.signal(swapping.confirmed, swapping.Swap(first="b", second="a"), key="ba").answer(
            WAIT_S
        )
        outcome = client.lookup(key="ba").applied().answer(WAIT_S)
    assert (
        outcome.results
        == changes(data, "release.swapping:app")[-1]["results"]
        == {"leave": 2, "carry": 2, "enter": 2}
    )
    shown = raytx(data, "show", outcome.transaction)
    states = dict.fromkeys(("leave", "carry"), "ROLLED_BACK") | dict.fromkeys(
        ("leave.r1", "carry.r1", "enter"), "COMMITTED"
    )
    assert {step["step"]: step["state"] for step in shown["steps"]} == states
    assert "after a deadlock, the flow runs again from stage 1" in str(shown)
    assert raytx(data, "audit")["ok"]
