"""Situations that generated schedules must reach, and planted bugs that they must find."""

from collections import Counter
from dataclasses import replace
from unittest.mock import patch

import pytest

from raytx import App, Flow, Tx
from raytx.actors.runtime.locking.keys_used import KeysUsed
from raytx.actors.runtime.migrations.migrator import Migrator
from raytx.actors.runtime.rounds import erasure
from raytx.actors.runtime.steps.locks import Entry, LockTable
from raytx.testing import Options, Simulator, Workload
from raytx.testing.simulation import schedule
from simulation import programs
from simulation.engine.observers.situations import Situation
from simulation.generated import Input, simulator
from simulation.hunt import report
from simulation.programs import Machine, Op, Program
from simulation.seed_search import Schedules, find_bug, first_run
from simulation.witnesses import witnesses

CROWD = {"transactions": 8, "mix": 0.5, "delay_ms": 30, "ticks": False}


def crowds(*, on_disk: bool = False, **options) -> Schedules:
    healthy = simulator(on_disk=on_disk)
    return lambda seed: healthy.run(seed, Options(first_example=100 * seed, **CROWD | options))


async def _keep_lock_rows(*_) -> None: ...


@pytest.mark.parametrize(
    ("owner", "name", "wrong", "options"),
    [
        (LockTable, "_range_conflicts", lambda *_: (), {}),
        (LockTable, "drop", LockTable.remove, {"decline": 0.1}),
        (KeysUsed, "speculate", lambda _: None, {"transactions": 16}),
        (Entry, "may_follow", lambda *_: True, {}),
        (
            Migrator,
            "_finish_locking_steps",
            _keep_lock_rows,
            {"migrations": 2, "mix": 0.0, "phase_ms": 500, "transactions": 16},
        ),
    ],
)
def test_a_planted_bug_is_found(owner: type, name: str, wrong: object, options: dict) -> None:
    find_bug(patch.object(owner, name, wrong), crowds(**options))


def test_an_erasure_that_misses_the_ledgers_is_found() -> None:
    bug = patch.object(erasure, "erase_ledger_rows", lambda *_: "")
    run = find_bug(bug, crowds(on_disk=True, transactions=3, erasures=2))
    assert "after its erasure" in run.violation.text


def test_a_failing_schedule_is_shrunk_and_printed_with_its_command() -> None:
    schedules = crowds(transactions=16, double=0.1)
    with patch.object(LockTable, "conflicts", lambda *_: {}):
        run = first_run(schedules, lambda run: run.violation)
        text = report(run)
    assert len(run.transactions) == 16
    assert bool(run.fired) is True
    assert text.count("Plan(") == 2
    assert "with the faults []" in text
    assert f"python -m tests.simulation.hunt --first-seed {run.seed} " in text


def test_a_key_that_one_step_deletes_and_the_next_restores_changes_no_range() -> None:
    async def visit(tx: Tx, data: Input) -> None:
        kinds = ("pop", "put") if data.number % 2 else ("len",)
        await tx.gather(*(tx.step("desk.run", Program(ops=[Op(one, "a")])) for one in kinds))

    desk = Machine("desk")
    flow = Flow(name="v", input=Input, run=visit, services=[desk], example=lambda n: {"number": n})
    visits = Simulator(Workload(App([desk], [flow], [("v", {"number": 1})]), "v"))
    run = visits.run(0, Options(transactions=6))
    assert run.violation is None
    assert run.committed == 6


def test_generated_schedules_reach_every_situation() -> None:
    assert {one for run in witnesses() for one in run.reached.situations} == set(Situation)


def test_a_few_schedules_give_every_check_something_to_compare(monkeypatch) -> None:
    reached = Counter[str]()
    findings = schedule.findings
    loop = programs._loop

    def observed(cluster):
        yield from findings(cluster)
        reached.update(cluster.replayed)
        reached.update(what for _, what, _ in cluster.trace)
        reached.update(f"event {code or 'accepted'}" for _, code in cluster.signals)
        reached["restarts"] += sum(one.execution & 0xFF > 1 for one in cluster.decisions.values())
        reached["purged"] += len(cluster.ended.keys() - cluster.log.contents.transactions.keys())

    monkeypatch.setattr(schedule, "findings", observed)

    def observed_loop():
        reached.update(["loop"])
        loop()

    monkeypatch.setattr(programs, "_loop", observed_loop)
    options = Options(**CROWD, signal=0.4, snapshots=2, migrations=1, reshard=True)
    options = replace(options, retention_ms=1_000, shards=2)
    expected = {"transactions", "refusals", "snapshots", "keys", "restarts", "clock", "purged"}
    expected |= {"event accepted", "migration", "reshard", "relayed", "loop"}
    for seed in range(90):
        assert simulator().run(seed, replace(options, first_example=100 * seed)).violation is None
        if set(+reached) >= expected:
            return
    pytest.fail(f"never reached: {expected - set(+reached)}")
