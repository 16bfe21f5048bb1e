"""`raytx test --postgres` runs the real engine, and leaves the database as it was."""

from __future__ import annotations

import json
import signal
from contextlib import closing
from unittest.mock import patch

import psycopg
import pytest
from typer.testing import CliRunner

from raytx.actors.runtime.under_test.blocked_connections import allow
from raytx.cli.main import cli
from raytx.storage.engines import place_at
from raytx.storage.postgres.log_tables import PostgresLogTables
from raytx.storage.postgres.service_tables import PostgresServiceTables
from raytx.storage.postgres.url import find_url
from raytx.testing import Options, Simulator, Workload
from raytx.testing.databases.scratch_database import PREFIX
from raytx.testing.simulation.stores.postgres_storage import scratch_schema
from raytx.testing.simulation.sweeps.crash_sweep import Sweep
from simulation.trips import app as trips

COMMAND = ["test", "simulation.trips:book_trip", "--only", "simulator", "--seeds", "2", "--json"]


@pytest.fixture(autouse=True)
def admin(postgres):
    """A connection; no test leaves a scratch schema behind."""
    with psycopg.connect(postgres.url, autocommit=True) as connection:
        yield connection
        query = "SELECT nspname FROM pg_namespace WHERE starts_with(nspname, %s)"
        assert connection.execute(query, [PREFIX]).fetchall() == []


def run_on(url: str):
    return CliRunner().invoke(cli, [*COMMAND, "--postgres", url])


def test_the_simulator_does_not_touch_the_deployment_at_the_url(postgres_url) -> None:
    place = place_at(postgres_url)
    manifest = place.create_stores([])
    with closing(place.open_log("run")) as owner:
        result = run_on(postgres_url)
        assert result.exit_code == 0, result.output
        assert json.loads(result.stdout)["simulator"]["book_trip"]["distinct_traces"] == 2
        owner.confirm()
    assert place.manifest() == manifest


def test_raytx_test_uses_a_server_only_if_the_command_line_names_one(tmp_path) -> None:
    nowhere = f"postgresql:///none?host={tmp_path}"
    assert CliRunner().invoke(cli, COMMAND, env={"RAYTX_DATA": nowhere}).exit_code == 0
    assert "E_UNREACHABLE" in run_on(nowhere).stderr


def test_schedules_and_trials_start_from_the_same_state_and_find_a_broken_engine(
    postgres_url,
) -> None:
    with scratch_schema(trips, find_url(postgres_url)) as empty:
        simulator = Simulator(Workload(trips, "book_trip"), empty=empty)
        options = Options(zombies=3, disk_error=0.1)
        first = simulator.run(1, options)
        assert first.violation is None
        assert first.reached.failures["66"], "no predecessor has lost its claim"
        reload = simulator.run(1, Options(reloads=1, handover=True, phase_ms=10))
        assert reload.violation is None
        assert any(what == "handover" for _, what, _ in reload.trace)
        sweep = Sweep(simulator.workload, simulator.books)
        at_commits = [
            one for one in sweep.singles() if "sync" in sweep.base.points[one.crashes[0] - 1]
        ]
        assert [sweep.run(trial).violation for trial in at_commits[:3]] == [None] * 3
        finished = PostgresServiceTables._STATEMENTS["finished"]
        broken = finished._replace(text=f"{finished.text} AND false")
        with patch.dict(PostgresServiceTables._STATEMENTS, finished=broken):
            assert simulator.run(1, Options()).violation is not None
        assert simulator.run(1, options).digest == first.digest


def test_a_lost_server_is_not_reported_as_a_violation(postgres_url, admin) -> None:
    allow(admin)
    look_up = PostgresLogTables.look_up

    def cut(tables, *arguments):
        admin.execute(
            "SELECT pg_terminate_backend(%s, 30000)", [tables.value("SELECT pg_backend_pid()")]
        )
        return look_up(tables, *arguments)

    with patch.object(PostgresLogTables, "look_up", cut):
        assert "E_UNREACHABLE" in run_on(postgres_url).stderr


def test_sigterm_leaves_no_scratch_schema_behind(postgres_url) -> None:
    with patch.object(PostgresLogTables, "look_up", lambda *_: signal.raise_signal(signal.SIGTERM)):
        assert run_on(postgres_url).exit_code == 130
