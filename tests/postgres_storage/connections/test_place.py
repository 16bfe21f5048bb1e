"""The values that `--data` accepts, and checks that no password leaks from the environment."""

import os
from contextlib import closing
from pathlib import Path
from unittest.mock import patch

import pytest
from psycopg.pq import Conninfo
from typer.testing import CliRunner

from needs import on_postgres
from postgres_storage.postgres_log import PostgresLog
from raytx import DefiniteError
from raytx.cli.main import cli
from raytx.errors import IndefiniteError
from raytx.orchestrator.transaction_log.reader import LogReader, ReadPosition
from raytx.storage.engines import place_at
from raytx.storage.postgres.histories import enter_history
from raytx.storage.postgres.reader_pool import borrowed
from raytx.storage.postgres.url import has_password

pytestmark = pytest.mark.gate_on_postgres


@pytest.fixture(autouse=True)
def _environment():
    with patch.dict(os.environ):
        yield


@pytest.mark.parametrize(
    ("given", "shown", "password"),
    [
        ("postgresql://ann:s3cret@db/shop", "postgresql://ann@db/shop", "s3cret"),
        ("postgres://ann:s3%2Fc@ret@a:1,[::1]:2/x\n", "postgresql://ann@a:1,[::1]:2/x", "s3/c@ret"),
        ("postgresql+psycopg://db?password=s3&schema=b", "postgresql://db?schema=b", "s3"),
        ("postgresql://?service=shop&schema=raytx", "postgresql://?service=shop", None),
    ],
)
def test_a_password_stays_in_the_environment(given, shown, password):
    place = place_at(given)
    assert place.data == shown
    for again in (place_at(place.data), place_at(place.path)):
        assert again.data == shown
        assert again.url.secrets().get("password") == password
    assert [one.read_text() for one in place.path.iterdir()] == [f"{shown}\n"]


def test_every_secret_libpq_parameter_is_treated_as_a_password():
    hidden = [one.keyword.decode() for one in Conninfo.get_defaults() if one.dispchar == b"*"]
    for name in {*hidden, "oauth_client_secret", "scram_client_key", "scram_server_key"}:
        given = f"postgresql://ann@db/{name}?{name}=s3cret%3D&sslmode=require"
        place = place_at(given)
        assert place.data == f"postgresql://ann@db/{name}?sslmode=require"
        assert place.url.secrets() == {name: "s3cret="}
        assert has_password(given)
        with pytest.raises(DefiniteError, match="begin with postgresql://"):
            place_at(f"host=db {name}=s3cret")


def test_another_node_takes_the_password_from_its_own_environment():
    os.environ["RAYTX_DATA"] = "postgresql://ann:s3cret@db/shop"
    assert place_at("postgresql://ann@db/shop").url.secrets() == {"password": "s3cret"}
    assert place_at("postgresql://ann@other/shop").url.secrets() == {}


@pytest.mark.parametrize(
    ("given", "advice"),
    [
        ("postgresql://ann:s3c/ret@db/shop", "%2F"),
        ("postgresql://ann:s3c?ret@db/shop", "%3F"),
        ("postgresql://ann:12?s3cret@db/shop", "%3F"),
        ("postgresql://db/shop?password=ab&s3cret", "%26"),
        ("host=db password=s3cret", "begin with postgresql://"),
        (Path("postgresql://ann:s3cret@db/shop"), "not as a Path"),
        ("postgresql://ann:s3cret@db/shop?schema=public", "only raytx uses"),
        ('postgresql://db/shop?schema=a"b', "lower-case letters"),
    ],
)
def test_an_invalid_url_is_refused_without_being_shown(given, advice):
    with pytest.raises(DefiniteError, match=advice) as caught:
        place_at(given)
    assert "s3c" not in str(caught.value)


def test_a_password_is_refused_on_the_command_line(tmp_path):
    url = f"postgresql://ann:s3cret@/shop?host={tmp_path}"
    typed = CliRunner().invoke(cli, ["list", "--data", url])
    assert "RAYTX_DATA" in typed.output
    unreachable = CliRunner().invoke(cli, ["list"], env={"RAYTX_DATA": url})
    assert "E_UNREACHABLE" in unreachable.output
    assert "s3cret" not in typed.output + unreachable.output


def test_a_schema_with_other_tables_is_refused(postgres_url):
    place = place_at(postgres_url)
    with borrowed(place.url) as sql:
        sql.script(f"CREATE SCHEMA {place.url.schema}; CREATE TABLE theirs ()")
    with pytest.raises(DefiniteError, match="contains other tables"):
        place.create_stores(["stock"])


def test_a_database_role_needs_privileges_only_on_its_own_schema(postgres_url):
    url = place_at(postgres_url).url
    place = place_at(postgres_url.replace("postgres@", f"{url.schema}@"))
    with borrowed(url) as sql:
        sql.script(f"CREATE ROLE {url.schema} LOGIN")
        with pytest.raises(DefiniteError, match="administrator") as caught:
            place.create_stores(["stock"])
        sql.script(caught.value.message.partition(" run ")[2])
    first = place.create_stores(["stock"])
    assert place.create_stores(["Stock"]).services.items() > first.services.items()
    with closing(place.open_service("stock", "run")) as tables:
        tables.confirm()
        assert tables.size_bytes > 0


def test_a_follower_rewinds_to_where_the_log_was_truncated(postgres_url):
    place = place_at(postgres_url)
    place.create_stores([])
    log = PostgresLog(place)
    log.take()
    log.begin("kept")
    with borrowed(place.url) as sql:
        history = enter_history(sql, ended=0)
    log.reopen()
    log.take()
    log.sequence = 1
    for key in "abcd":
        log.begin(key)
    log.store.close()
    with closing(LogReader(place.read_log())) as reader:
        # The follower had read two more records, whose numbers now belong to other records.
        assert reader.resume(ReadPosition(0, 3)) == (history, 1)
        assert reader.resume(ReadPosition(history, 3)) == (history, 3)


def test_unrelated_tables_can_be_created_and_dropped_in_the_schema(postgres_url):
    place = place_at(postgres_url)
    place.create_stores([])
    for epoch, statement in enumerate(["CREATE TABLE theirs ()", "DROP TABLE theirs"], 1):
        with borrowed(place.url) as sql:
            sql.script(statement)
        with closing(place.open_log("run")) as tables:
            assert tables.epoch == epoch


@pytest.mark.parametrize("engine", ["directory", on_postgres("postgresql")])
def test_a_log_that_does_not_exist_yet_is_a_temporary_condition(engine, request, tmp_path):
    place = place_at(tmp_path if engine == "directory" else request.getfixturevalue("postgres_url"))
    with pytest.raises(IndefiniteError, match="no transaction log yet") as early:
        place.read_log()
    assert early.value.should_repeat
    place.prepare()
    place.create_stores([])
    place.read_log().close()
