"""A user can look up the version and the format of the data, whichever release wrote it."""

import re
import tomllib
from pathlib import Path

import pytest

from needs import on_postgres

import raytx
from raytx.doctor.installation import examine_data
from raytx.storage.engines import place_at
from raytx.storage.migrations.formats import DIRECTORY_FORMATS, POSTGRES_FORMATS, data_version
from release import reading
from release.postgres_dumps import restore

pytestmark = pytest.mark.gate_on_postgres

ROOT = Path(__file__).parents[2]


def test_the_package_has_one_version() -> None:
    assert (
        raytx.__version__
        == tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]["version"]
    )


def test_the_manual_lists_every_data_format() -> None:
    table = (ROOT / "docs/reference/storage.md").read_text().partition("## Data formats")[2]
    listed = ", ".join(re.findall(r"(?m)^\| ([\d, ]+) \|", table)).split(", ")
    assert set(map(int, listed)) == {*DIRECTORY_FORMATS.values(), *POSTGRES_FORMATS.values()}


@pytest.mark.parametrize(
    ("name", "number"), [("bank", 1), ("agency", 2), ("gallery", 4), ("ferry", 6), ("club", 8)]
)
def test_the_doctor_names_the_format_of_an_old_directory(
    name: str, number: int, tmp_path: Path
) -> None:
    (found,) = examine_data(place_at(reading.unpack(name, tmp_path)))
    assert (found.health, found.found) == ("ok", f"last run by raytx 0.1.0, data format {number}")


def test_the_doctor_says_nothing_about_data_that_does_not_exist(tmp_path: Path) -> None:
    assert examine_data(place_at(tmp_path / "new")) == []


@pytest.mark.parametrize(("name", "before", "after"), [("gallery", 4, 32), on_postgres("sql_gallery", 5, 33)])
def test_an_upgrade_stores_the_version_and_status_shows_it(
    name: str, before: int, after: int, request, tmp_path: Path
) -> None:
    server = request.getfixturevalue("postgres") if name.startswith("sql") else None
    place = place_at(
        restore(name, server, reading.folder(name)) if server else reading.unpack(name, tmp_path)
    )
    assert data_version(place) == ("0.1.0", before)
    with raytx.connect(place.path, app="release.gallery:app", in_process=True):
        status = reading.raytx(place.path, "status")
    assert (
        (status["version"], status["data_format"])
        == data_version(place)
        == (raytx.__version__, after)
    )
    if server:
        server.sql(f"DROP SCHEMA {name} CASCADE")
