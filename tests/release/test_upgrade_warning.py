"""The first start on data of release 0.3.0 or older warns of a service that has both a URL and an engine."""

from pathlib import Path

import pytest

from raytx import App, DatabaseService
from raytx.deploy.launch import prepare_place
from raytx.orchestrator.storage.engines import place_at
from release import cinema
from release.reading import unpack

URL = "postgresql:///till"


def warnings_at(data: Path, **attributes: object) -> list[str]:
    till: DatabaseService = type("Till", (cinema.Till,), attributes)()
    return prepare_place(place_at(data), App(services=[till], sagas=[]))


def engine(_: object) -> None:
    pytest.fail("the engine was evaluated")


@pytest.mark.parametrize(
    ("name", "count"), [("bank", 1), ("campsite", 1), ("cinema", 1), ("festival", 0), ("", 0)]
)
def test_only_data_from_before_engines_joined_gets_the_warning(
    name: str, count: int, tmp_path: Path
) -> None:
    found = warnings_at(unpack(name, tmp_path) if name else tmp_path, url=URL, engine=engine)
    assert ["service 'till' has both a URL and an `engine`" in text for text in found] == [
        True
    ] * count


def test_the_service_needs_an_engine_and_a_url_from_any_source(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    data = unpack("cinema", tmp_path)
    assert warnings_at(data, url=URL) == warnings_at(data, engine=engine) == []
    monkeypatch.setenv("RAYTX_TILL_URL", URL)
    assert len(warnings_at(data, engine=engine)) == 1
