"""Data formats 10 and 11: the version, the identities of migrations, and work without a caller are still understood."""

from __future__ import annotations

from contextlib import closing
from pathlib import Path

import pytest

from needs import on_postgres

from polling import WAIT_S
from raytx import connect
from raytx.actors.runtime.migrations import migration_identity
from raytx.storage.engines import place_at
from raytx.storage.migrations.formats import data_version
from raytx.storage.tables import STATE_MIGRATIONS
from raytx.orchestrator.transaction_log.undone_work import UndoneWork
from release import regatta
from release.postgres_dumps import restore
from release.reading import raytx, unpack, wait_until_ended

pytestmark = pytest.mark.gate_on_postgres


@pytest.fixture(params=["directory", on_postgres("dump")])
def data(request, tmp_path: Path):
    if request.param == "directory":
        yield unpack("regatta", tmp_path)
        return
    server = request.getfixturevalue("postgres")
    yield place_at(restore("regatta", server, Path(__file__).parents[1] / "format_11")).path
    server.sql("DROP SCHEMA regatta CASCADE")


def test_the_sample_has_its_version_and_its_undone_work(data: Path) -> None:
    place = place_at(data)
    assert data_version(place) == ("0.2.0", 11 if place.is_shared else 10)
    (parent,) = raytx(data, "list", "--key", "parent")["transactions"]
    with closing(place.open_log("")) as log:
        undone = UndoneWork(log).recent(parent["began_ms"])
    assert [(one.name, one.code, one.count) for one in undone] == [
        ("call", "E_WAIT_TIMEOUT", 1),
        ("heat", "", 1),
    ]


def test_the_parked_child_commits_under_repaired_code(data: Path) -> None:
    assert [row["key"] for row in raytx(data, "list", "--parked")["transactions"]] == ["parked"]
    with connect(data, app="release.regatta:app", in_process=True) as client:
        wait_until_ended(data, parked_too=True)
        assert client.lookup(key="parked").outcome(WAIT_S).committed
        assert client.query("entries", "count", {"name": ""}).answer() == {"count": 1}
    assert raytx(data, "audit")["ok"]


def test_stored_migrations_keep_their_identities(data: Path) -> None:
    with closing(place_at(data).read_service("entries")) as store:
        stored = migration_identity.decode_identities(store.meta[STATE_MIGRATIONS])
    listed = migration_identity.identities_of(regatta.Entries.state_migrations)
    assert stored == listed
