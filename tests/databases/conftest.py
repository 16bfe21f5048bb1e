from contextlib import ExitStack

import pytest

from databases.banks import BanksRig, new_database, sql
from databases.incidents import Incidents
from databases.stacks import NOTES, Steps
from databases.tills import install_till
from raytx.testing.postgres_server import PostgresServer


@pytest.fixture(scope="package")
def server(postgres_installed):
    """A server with prepared transactions."""
    with PostgresServer(max_prepared_transactions="64", fsync="off") as started:
        yield started


def pytest_generate_tests(metafunc):
    """Run the shared tests on both servers, and at both isolation levels."""
    marks = {mark.name for mark in metafunc.definition.iter_markers()}
    others = []
    if "each_dialect" in marks and "postgres_only" not in marks:
        others.append(pytest.param("mysql", marks=pytest.mark.needs_mysql))
    if "each_level" in marks and "rig" in metafunc.fixturenames:
        others.append(pytest.param("serializable", marks=pytest.mark.needs_serializable))
    if others:
        metafunc.parametrize("rig", ["postgres", *others], indirect=True)


@pytest.fixture
def rig(request, tmp_path, postgres_installed):
    variant = getattr(request, "param", "postgres")
    server = request.getfixturevalue("mysql" if variant == "mysql" else "server")
    with BanksRig(server, tmp_path / "data") as banks:
        if variant == "serializable":
            banks.east.transaction_isolation = "SERIALIZABLE"
            banks.west.transaction_isolation = "SERIALIZABLE"
        yield banks
    # Deleting all of these files at the end, once they have reached the disk, can take minutes.
    for url in banks.urls:
        banks.dialect.drop(server, url)


@pytest.fixture
def ops(rig, monkeypatch, tmp_path):
    return Incidents(rig, monkeypatch, tmp_path)


@pytest.fixture(scope="package")
def notes_database(server):
    return new_database(server, NOTES)


@pytest.fixture
def url(notes_database):
    """A database with only an empty table of notes."""
    sql(notes_database, f"DROP SCHEMA public CASCADE; CREATE SCHEMA public; {NOTES}")
    return notes_database


@pytest.fixture
def steps_of(url):
    with ExitStack() as stack:
        yield lambda service, *rules: stack.enter_context(Steps(service, url, *rules))


@pytest.fixture
def till(rig):
    return install_till(rig)
