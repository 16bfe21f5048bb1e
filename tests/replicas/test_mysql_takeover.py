"""Transfers between PostgreSQL and MySQL go on while standbys take over."""

import os

import pytest

from containers import needs_containers
from databases.bank_runs import CALLERS, PATIENCE_S, TRANSFERS, BankRun
from polling import until
from raytx import connect
from raytx.loadgen.chaos.fault_plan import FaultKind
from raytx.loadgen.chaos.replica_set import ReplicaSet


@pytest.mark.needs_ray
@needs_containers
def test_a_standby_finishes_the_votes_of_a_dead_or_frozen_replica(
    new_mysql, postgres_url, tmp_path, monkeypatch
):
    def take_over(kind):
        banks.wait_for_a_vote("mysql")
        with replicas.lose_active(kind):
            # A frozen replica keeps its sessions, and must not keep their rows.
            due = min(len(banks.codes) + 2 * CALLERS, TRANSFERS)
            until(lambda: len(banks.codes) >= due, timeout_s=PATIENCE_S)

    with BankRun(new_mysql, tmp_path, monkeypatch) as banks:
        monkeypatch.setenv("PYTHONPATH", str(banks.code), prepend=os.pathsep)
        replicas = banks.enter_context(ReplicaSet(postgres_url, "mixed_banks:app", tmp_path))
        replicas.add(3)
        with connect(postgres_url, start=False) as client:
            banks.transfer_during(client, (FaultKind.FREEZE, FaultKind.NODE), take_over)
        banks.check(postgres_url)
        banks.raytx(postgres_url, "down")
        assert replicas.problems_after_down() == []
