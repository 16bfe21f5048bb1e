"""`raytx chaos` and `raytx load --chaos` as a user runs them, for some seconds.

The longer runs are scripts in tests/chaos.
"""

from __future__ import annotations

import json
import os
import re
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

from integration.load_command import raytx
from integration.shop import running
from manual import ROOT
from raytx import Settings
from raytx.loadgen.clients.history import read_history
from raytx.testing.disk.sync_shim import can_build
from samples import sample


@pytest.mark.needs_ray
def test_a_chaos_run_injects_faults_heals_and_checks_the_deployment(tmp_path):
    ended = raytx(
        "chaos",
        "--minutes",
        0.15,
        "--seed",
        3,
        "--faults",
        "kill,nested,driver",
        "--concurrency",
        8,
        "--data",
        tmp_path / "data",
        "--json",
    )
    told = json.loads(ended.stdout)
    assert ended.returncode == 0, told["failures"]
    assert "repeat with: raytx chaos" in ended.stderr
    assert told["kills_by_role"]["driver"] == 1
    assert told["driver_lives"] == 2
    assert told["kills"] >= 2
    assert told["terminal_s"] is not None
    assert told["checks"]["history"]["counts"]["duplicates"] > 0
    assert all(check["violations"] == 0 for check in told["checks"].values())
    # The deployment has stopped.
    assert raytx("status", "--data", tmp_path / "data").returncode == 3


@pytest.mark.needs_ray
def test_two_databases_agree_after_crashes_and_ended_connections(postgres_installed):
    options = ["--faults", "database,connections", "--concurrency", 8, "--shards", 1]
    options += ["--databases", "--workload", "append", "--minutes", 0.2, "--json"]
    command = [sys.executable, "-m", "tests.chaos.modes", *map(str, options)]
    ended = subprocess.run(command, cwd=ROOT, capture_output=True, text=True, check=False)
    told = json.loads(ended.stdout)
    assert ended.returncode == 0, told["failures"]
    assert told["counted"]["list_transactions"] > 0


@pytest.mark.needs_ray
def test_faults_are_injected_while_a_load_runs(head, tmp_path):
    with running(tmp_path / "data", "raytx.actors.shop:app", Settings(rehearsal=True)):
        ended = raytx(
            "load",
            "--orders",
            2_000,
            "--lines",
            "1-2",
            "--concurrency",
            32,
            "--chaos",
            "seed=2,seconds=20,faults=kill",
            "--data",
            tmp_path / "data",
            "--json",
        )
    assert ended.returncode == 0, ended.stderr
    told = json.loads(ended.stdout)
    assert told["committed"] == 2_000
    assert told["chaos"]["kills"] >= 1
    assert told["chaos"]["failures"] == []
    assert told["history"]["violations"] == 0


def test_faults_that_would_kill_the_load_generator_are_refused(tmp_path):
    ended = raytx("load", "--chaos", "faults=gcs", "--data", tmp_path / "data")
    assert ended.returncode == 2
    assert "'gcs' is not available here" in ended.stderr
    assert not (tmp_path / "data").exists()


@pytest.mark.needs_ray
def test_transactions_lost_in_a_failover_are_reported(postgres_installed):
    ended = raytx(
        "chaos", "--failovers", 1, "--lag-ms", 1_500, "--concurrency", 32, "--shards", 1, "--json"
    )
    told = json.loads(ended.stdout)
    assert ended.returncode == 0, told["failures"]
    assert 0 < told["counted"]["outcomes_lost"] <= told["counted"]["decisions_reported_lost"]


@pytest.mark.skipif(not can_build(), reason="no C compiler is installed")
@pytest.mark.parametrize(
    "options", [*sample([], long=[["power"]]), ["wal-writer,backend", "--postgres"]], ids=str
)
@pytest.mark.needs_ray
def test_unsynced_writes_are_lost_but_no_outcome_is(postgres_installed, options):
    ended = raytx("chaos", "--minutes", 0.15, "--serializable", "--json", "--faults", *options)
    told = json.loads(ended.stdout)
    assert ended.returncode == 0, told["failures"]
    assert told["kills"] or told["other_faults"]


@pytest.mark.skipif(not can_build(), reason="no C compiler is installed")
@pytest.mark.needs_ray
def test_a_blackout_exposes_services_that_do_not_sync(monkeypatch):
    monkeypatch.setenv("PYTHONPATH", str(Path(__file__).parents[2]), prepend=os.pathsep)
    app = "integration.unsynced_shop:app"
    ended = raytx("chaos", "--minutes", 0.1, "--faults", "blackout", "--app", app)
    assert ended.returncode != 0
    assert "older copy" in " ".join(ended.stderr.split())
    kept = Path(re.search(r"its files are kept in (.+)", ended.stderr)[1])
    assert (kept / "data/log/log.sqlite").exists()
    assert read_history(sorted(kept.glob("history/*.jsonl"))).operations
    shutil.rmtree(kept)
