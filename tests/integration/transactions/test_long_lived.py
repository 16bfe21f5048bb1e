"""Started transactions and a schedule on two real shards, as the commands and traces show them."""

import json
import time
from contextlib import closing
from pathlib import Path

import pytest
from typer.testing import CliRunner

from integration.club_app import often
from integration.log_polling import found
from integration.shop import running
from integration.span_tree import spans_of
from polling import WAIT_S, until
from raytx import Settings
from raytx.cli.main import cli
from raytx.orchestrator.transaction_log.store import LogStore
from raytx.storage.engines import place_at
from raytx.wire.log_messages import TakeRequest
from simulation.club import Entry

APP = "integration.club_app:app"
DAY_MS = 24 * 3_600_000


def raytx(data: Path, *arguments: str) -> str:
    ended = CliRunner().invoke(cli, [*arguments, "--data", str(data)], env={"COLUMNS": "200"})
    assert ended.exit_code == 0, ended.output
    return ended.stdout


def schedule_of(data: Path) -> dict:
    (report,) = json.loads(raytx(data, "status", "--json"))["schedules"]
    return report


def miss_a_day(data: Path) -> None:
    """Make the log believe that the schedule was deployed a day ago."""
    with closing(LogStore(place_at(data).open_log("past"), "past", 7 * DAY_MS)) as log:
        for schedules in ({}, {often.name: often.rule}):
            request = TakeRequest(
                schema=1,
                shard=0,
                incarnation="past",
                partitions=[0],
                pid=1,
                deployment_run="past",
                schedules=schedules,
            )
            log.take(request, time.time_ns() // 1_000_000 - DAY_MS)


@pytest.mark.needs_ray
def test_the_tools_follow_parents_children_and_ticks(head: None, tmp_path: Path) -> None:
    data = tmp_path / "data"
    copy = tmp_path / "copy"
    settings = Settings(shards=2, tracing="integration.traced_to_files:provider")
    with running(data, APP, settings) as client:
        parent = (
            client.submit("enrolment", Entry(name="ada"), key="ada").outcome(WAIT_S).transaction
        )
        until(lambda: found(data, key="party ada", state="committed"))
        until(lambda: found(data, key="ada/1", sleeping=True))
        (link,) = until(lambda: found(data, key="ada/0", state="committed"))
        assert f"step start: renewal, key ada/0: {link.transaction}" in raytx(data, "show", "ada")
        assert f"started by {link.transaction}, to run at" in raytx(data, "show", "ada/1")
        assert "booking ada" in raytx(data, "list", "--sleeping")
        spans = spans_of((data / "spans").glob("*.jsonl"))
    (child,) = (one for one in spans if one["name"] == "renewal")
    (step,) = (
        one
        for one in spans
        if one["name"] == "start" and one["attributes"]["raytx.transaction"] == parent
    )
    assert child["attributes"]["raytx.parent"] == parent
    assert step["attributes"]["raytx.target"] == link.transaction
    assert child["links"][0]["context"]["span_id"] == step["context"]["span_id"]
    assert child["context"]["trace_id"] != step["context"]["trace_id"]

    miss_a_day(data)
    raytx(data, "backup", str(copy))
    with running(copy, APP) as client:
        until(lambda: schedule_of(copy)["code"] == "E_SCHEDULE_HELD")
        assert "raytx catch-up often" in " ".join(raytx(copy, "status").split())
        unknown = CliRunner().invoke(cli, ["catch-up", "rarely", "--data", str(copy)])
        assert "there is no 'rarely'" in unknown.output
        raytx(copy, "catch-up", "often", "--reason", "the clock is right")
        until(lambda: schedule_of(copy)["outcome"] == "COMMITTED")
        assert "started by schedule often" in raytx(copy, "show", schedule_of(copy)["transaction"])
        assert "schedule often" in raytx(copy, "acts")
        assert client.cancel(key="booking ada").outcome(WAIT_S).code == "E_CANCELLED"
    assert json.loads(raytx(copy, "audit", "--json"))["ok"]
