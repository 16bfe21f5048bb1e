"""Only a start converts older data. It says so first, and converts as late as it can."""

import logging
from contextlib import closing

import pytest

from needs import on_postgres

import raytx
from raytx.admin.data.backup import back_up, loaded
from raytx.deploy.databases.settle import settle
from raytx.deploy.start_stop import bring_up
from raytx.storage.contents import digest_of
from raytx.storage.engines import place_at
from raytx.storage.migrations.formats import NEWEST_SCHEMAS, data_version, is_outdated
from raytx.storage.migrations.postgres_steps import SCHEMA_VERSION
from raytx.storage.sqlite.migrations import schema_after
from raytx.storage.migrations.sqlite_steps import LOG_MIGRATIONS, STORE_MIGRATIONS
from raytx.wire.runs import of_fence
from release import reading
from release.postgres_dumps import restore
from samples import sample

pytestmark = pytest.mark.gate_on_postgres

# One data directory of each format that can be copied.
SAMPLES = (
    *("agency", "theatre", "ferry", "choir", "regatta", "orchard", "magazine", "outfitter"),
    *("invoicing", "declared_invoicing", "swapping", "cafeteria"),
)
APP = "release.swapping:app"
FAILS_IN_ACTORS = """
import os
from release.swapping import app
assert "RAY_RAYLET_PID" not in os.environ, "a module is missing on this node"
"""


@pytest.fixture(params=["directory", on_postgres("postgres")])
def older(request, tmp_path):
    """Data of release 0.6.0."""
    if request.param == "directory":
        yield place_at(reading.unpack("swapping", tmp_path))
        return
    server = request.getfixturevalue("postgres")
    yield place_at(restore("swapping", server, reading.folder("swapping").with_name("format_23")))
    server.sql("DROP SCHEMA swapping CASCADE")


def layout(place):
    names = "SELECT name FROM sqlite_master ORDER BY name"
    with place.read_all() as stores:
        return {
            kind: (store.meta["schema"], store.rows(names), digest_of(kind, store))
            for kind, store in stores.items()
        }


def test_the_newest_format_has_every_migration():
    log, service = schema_after(LOG_MIGRATIONS), schema_after(STORE_MIGRATIONS)
    assert NEWEST_SCHEMAS[1:] == (log, service, SCHEMA_VERSION)


@pytest.mark.parametrize("name", SAMPLES)
def test_a_copy_and_a_backup_keep_the_format_of_their_source(name, postgres_url, tmp_path):
    source, schema = place_at(reading.unpack(name, tmp_path)), place_at(postgres_url)
    schema.prepare()
    with loaded(source, schema, lambda _: None):
        assert data_version(schema).data_format == data_version(source).data_format + 1
    back_up(schema, tmp_path / "backup", lambda *_: None)
    assert layout(place_at(tmp_path / "backup")) == layout(source)


def test_neither_a_settlement_nor_a_new_store_converts(older):
    before = data_version(older)
    settle(older, raytx.App([], []), {})
    older.create_stores(["new"])
    older.begin_run(run := of_fence("1"))
    older.open_log(run).close()
    assert data_version(older) == before


def test_a_new_store_beside_older_ones_has_their_schema(tmp_path):
    (place := place_at(reading.unpack("theatre", tmp_path))).create_stores(["new"])
    assert len({found[0] for kind, found in layout(place).items() if kind != "log"}) == 1


def test_a_fence_adds_the_tables_without_which_it_cannot_open_the_log(tmp_path):
    place = place_at(reading.unpack("theatre", tmp_path))
    with closing(place.open_log(of_fence("1"))) as tables:
        tables.recover()
    assert not is_outdated(place)


def test_a_start_announces_the_conversion_beforehand_and_once(older, monkeypatch):
    def listen(record):
        if "this start converts" in record.getMessage():
            was_outdated.append(is_outdated(older))

    was_outdated = []
    monkeypatch.setattr(logging.getLogger("raytx"), "filters", [listen])
    for _ in range(2):
        raytx.connect(older.data, app=APP, in_process=True).close()
    assert (was_outdated, is_outdated(older)) == ([True], False)


@pytest.mark.needs_ray
@pytest.mark.parametrize("older", [*sample([], long=["directory"]), on_postgres("postgres")], indirect=True)
def test_a_start_that_fails_in_an_actor_converts_nothing(older, tmp_path, monkeypatch, caplog):
    (folder := tmp_path / "app").mkdir()
    (folder / "fails_in_actors.py").write_text(FAILS_IN_ACTORS)
    monkeypatch.syspath_prepend(folder)
    before, settings = data_version(older), raytx.Settings(shards=1)
    with pytest.raises(raytx.DefiniteError, match="missing on this node"):
        bring_up(older, "fails_in_actors:app", settings, dashboard=False)
    assert data_version(older) == before
    with raytx.connect(older.data, app=APP, settings=settings, in_process=False):
        assert not is_outdated(older)
    assert "this start converts" in caplog.text
