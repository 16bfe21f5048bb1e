"""Timelines of faults in both set-ups: the shop on Ray, and a provider in one process."""

import json
import subprocess
import sys

import pytest

from child_processes import ChildProcess
from integration import charged_orders
from integration.load_command import COMMAND, raytx
from integration.shop import APP, running
from manual import ROOT
from polling import WAIT_S, until
from raytx import Settings, connect
from raytx.loadgen import run_load
from raytx.wire.statuses import read_statuses


@pytest.mark.needs_ray
@pytest.mark.gate_on_ray
def test_the_shop_on_ray_keeps_its_books_through_every_kind_of_fault(head, tmp_path):
    faults = [
        "0.5s..2s:partition=payment",
        "2s..3s:freeze=shard-0",
        "3s..5s:shipping.transient=0.5",
        "4s..5.5s:partition-replies=inventory",
        "6s:kill=log",
    ]
    options = ["--rate", 20, "--duration", 8, "--lines", "1-2", "--processes", 2, "--json"]
    with running(tmp_path, APP, Settings(rehearsal=True)):
        done = raytx("load", "--data", tmp_path, *options, *(f"--at={fault}" for fault in faults))
    assert done.returncode == 0, done.stdout + done.stderr
    result = json.loads(done.stdout)
    assert result["settings"]["at"] == faults
    assert all(fault["strikes"] for fault in result["timeline"])
    assert result["timeline"][-1]["first_commit_s"] > 0
    assert result["restarts"] >= 1
    assert result["unknown"] == 0


@pytest.mark.gate_on_postgres
def test_a_provider_is_charged_once_for_each_order_through_partitions(postgres_url):
    charged_orders.CHARGES.clear()
    result = run_load(
        postgres_url,
        workload=f"{charged_orders.__name__}:buy",
        in_process=True,
        rate_per_s=20,
        duration_s=5,
        at=["0.5s..2s:partition-replies=cards", "2s..3s:partition=log", "0s..5s:cards.decline=0.3"],
    )
    assert result.failures == []
    assert result.committed + result.aborted == result.orders
    assert list(charged_orders.CHARGES.values()).count("captured") == result.committed > 0
    assert "held" not in charged_orders.CHARGES.values()
    assert [fault.kind for fault in result.timeline] == ["simulated", "lost_replies", "partition"]


def test_a_killed_load_leaves_no_fault_on(postgres_url):
    def faults_on():
        statuses = read_statuses(client.deployment.statuses())
        return {report.fault.actor for status in statuses for report in status.timed_faults}

    faults = ["--fault=payment.decline=1", "--at=0s..8s:partition=shipping"]
    command = [*COMMAND, "load", "--data", postgres_url, "--rate=5", "--duration=3600", *faults]
    with (
        connect(
            postgres_url, app=APP, settings=Settings(rehearsal=True), in_process=True
        ) as client,
        ChildProcess(command) as load,
    ):
        until(faults_on, {"service-payment", "service-shipping"})
        load.kill()
        until(lambda: not faults_on())
        assert load.wait() == -9


@pytest.mark.needs_ray
def test_the_example_study_compares_both_policies_and_draws_its_plot(tmp_path):
    script = ROOT / "docs/examples/resilience_study.py"
    done = subprocess.run(
        [sys.executable, script, "6"],
        cwd=tmp_path,
        capture_output=True,
        text=True,
        timeout=WAIT_S,
        check=False,
    )
    assert done.returncode == 0, done.stderr
    names = [line.partition(":")[0].strip() for line in done.stdout.splitlines()]
    faults = ["partition=payment", "kill=log"]
    assert names == ["patient", *faults, "hasty", *faults]
    assert (tmp_path / "resilience.png").read_bytes().startswith(b"\x89PNG")
