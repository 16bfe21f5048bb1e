"""Backups and copies omit a `SqlService`'s tables, so they warn and require confirmation."""

from __future__ import annotations

import json
from contextlib import closing

import pytest
from typer.testing import CliRunner

from postgres_storage.owners import NOW, PARTITION
from postgres_storage.scripted_sql_service import Database, Job, Scripted
from raytx import App, Saga, Step
from raytx.cli.main import cli
from raytx.orchestrator.transaction_log.store import LogStore
from raytx.storage.engines import place_at
from raytx.storage.place import DeploymentRecord
from raytx.storage.postgres.days import DAY_MS
from raytx.storage.processes import this_process
from raytx.values.codec import encode_plain
from raytx.wire.ids import make_id
from raytx.wire.log_messages import AppendRequest, EpochRecord, TakeRequest
from raytx.wire.records import Begun

step = Step(name="x", service="scripted", request=lambda given: given.input, compensation="undo")
app = App(services=[Scripted()], flows=[Saga(name="job", input=Job, steps=[step])])
LEFT_OUT = "the tables of SqlService 'scripted'"


@pytest.fixture
def database(postgres_url):
    with Database(postgres_url) as made:
        deploy(made, f"{__name__}:app")
        yield made


def deploy(database: Database, path: str) -> None:
    record = (1, 1, "stopped", "n", "run", path, [], {}, this_process())
    database.place.write_record(DeploymentRecord(*record, keeper=False, services=[], shards=1))


def begin_transaction(database: Database) -> None:
    with closing(LogStore(database.place.open_log("run"), "run", DAY_MS)) as log:
        (epoch,) = log.take(
            TakeRequest(
                schema=1,
                shard=0,
                incarnation="shard",
                partitions=[PARTITION],
                pid=1,
                deployment_run="run",
            ),
            NOW,
        ).epochs
        txn = make_id(NOW, PARTITION, epoch, 1)
        given = encode_plain({"number": 1})
        begun = Begun(
            txn,
            "key",
            bytes(16),
            "job",
            version=1,
            input=given,
            began_ms=NOW,
            deadline_ms=NOW + 1,
            duration_ms=1,
        )
        log.append(
            [
                AppendRequest(
                    schema=1,
                    shard=0,
                    incarnation="shard",
                    sequence=1,
                    records=[EpochRecord(epoch, begun)],
                )
            ],
            NOW,
        )


def raytx(*words) -> tuple[int, str]:
    ended = CliRunner().invoke(cli, list(map(str, words)))
    return ended.exit_code, ended.stdout if "--json" in words else " ".join(ended.output.split())


def another_schema(database: Database) -> str:
    return database.data.replace("&schema=", "&schema=copy_")


def test_a_backup_names_the_tables_that_it_omits(database, tmp_path):
    code, text = raytx("backup", tmp_path / "one", "--data", database.data)
    assert code == 0
    assert f"left out: {LEFT_OUT}" in text
    assert json.loads((tmp_path / "one" / "backup.json").read_text())["left_out"] == [LEFT_OUT]

    for path, left_out in [
        ("raytx.actors.shop:app", []),
        ("not_on_this_machine:app", ["the tables of any SqlService (the app cannot be imported)"]),
    ]:
        deploy(database, path)
        _, text = raytx("backup", tmp_path / path, "--data", database.data, "--json")
        assert json.loads(text)["left_out"] == left_out


def test_restoring_a_backup_to_postgresql_requires_the_tables_match_flag(database, tmp_path):
    target = another_schema(database)
    assert raytx("backup", tmp_path / "backup", "--data", database.data)[0] == 0
    code, text = raytx("copy", tmp_path / "backup", target)
    assert code > 0
    assert LEFT_OUT in text
    assert "--tables-match" in text
    assert not place_at(target).exists()

    code, text = raytx("copy", tmp_path / "backup", target, "--tables-match", "--json")
    assert code == 0
    assert json.loads(text)["left_out"] == [LEFT_OUT]


def test_a_copy_within_one_database_needs_no_flag_if_no_transaction_is_open(database):
    code, text = raytx("copy", database.data, another_schema(database))
    assert code == 0
    assert f"left out: {LEFT_OUT}" in text


def test_a_copy_with_open_transactions_needs_the_tables_match_flag(database):
    begin_transaction(database)
    assert "--tables-match" in raytx("copy", database.data, another_schema(database))[1]
    assert raytx("copy", database.data, another_schema(database), "--tables-match")[0] == 0


def test_a_copy_into_another_database_needs_the_tables_match_flag(postgres, database):
    postgres.sql("CREATE DATABASE copy_target")
    target = another_schema(database).replace("/postgres?", "/copy_target?")
    assert "--tables-match" in raytx("copy", database.data, target)[1]
    assert not place_at(target).exists()
