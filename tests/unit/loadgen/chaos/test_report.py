"""When a chaos run passes, and which outcomes prove that an actor is serving again."""

from __future__ import annotations

from dataclasses import replace

import pytest

from raytx.actors.shop import with_providers
from raytx.application.app import load_app
from raytx.errors import DefiniteError
from raytx.loadgen.chaos.campaign import terminal_s_max
from raytx.loadgen.chaos.fault_plan import FaultKind
from raytx.loadgen.chaos.faults import PlannedFaults, possible_kinds
from raytx.loadgen.chaos.options import ChaosOptions
from raytx.loadgen.chaos.recovery_times import InjectedFault, Kill, RecoveryTimer
from raytx.loadgen.chaos.report import ChaosReport, RequiredFaults, spread
from raytx.wire.ids import partition_of_key


class Checking:
    def __init__(self, ok=True, **details):
        self.ok = ok
        self.details = details

    def to_json(self):
        return {"violations": 0 if self.ok else 3, **self.details}


def fault(kind=FaultKind.KILL, actor="log", took_ms=500.0, **more):
    return InjectedFault(step=1, kind=kind, actor=actor, at_ns=0, took_ms=took_ms, **more)


GOOD = ChaosReport(
    seed=1,
    replay="raytx chaos --seed 1",
    planned=3,
    done=3,
    faults=[
        fault(),
        fault(FaultKind.ALL, "deployment", 9_000.0),
        fault(FaultKind.STOP, "payment", 100.0),
    ],
    placed_s=10.0,
    outcomes={"COMMITTED": 90, "ABORTED": 10},
    aborted_by_code={"OUT_OF_STOCK": 10},
    starts=2,
    terminal_s=1.0,
    checks={"offline audit": Checking()},
    required=RequiredFaults(kills=2, deployments=1, others={FaultKind.STOP: 1}),
)


def test_a_good_run_is_accepted():
    plain = GOOD.to_json()
    assert GOOD.ok, plain["failures"]
    assert plain["kills_by_role"] == {"log": 1, "deployment": 1}
    assert plain["other_faults"] == {"stop": 1}
    assert plain["recovery_ms"]["log"] == {"n": 1, "median": 500.0, "p99": 500.0, "max": 500.0}
    assert plain["restart_ms"]["all"]["n"] == 1
    assert plain["orders_per_s"] == 10.0


def test_the_time_allowed_to_finish_includes_the_wait_for_an_unknown_effect():
    assert terminal_s_max(load_app("raytx.actors.shop:app")) == 10
    assert terminal_s_max(with_providers.app, 2) == 40
    allowed_s = terminal_s_max(with_providers.app)
    assert replace(GOOD, terminal_s=30.0, terminal_s_max=allowed_s).ok
    assert not replace(GOOD, terminal_s=30.1, terminal_s_max=allowed_s).ok


@pytest.mark.parametrize(
    ("change", "why"),
    [
        ({"checks": {"offline audit": Checking(ok=False)}}, "offline audit: 3 violations"),
        ({"checks": {"history": Checking(ok=False, by_invariant={"N": 3})}}, "tested too little"),
        (
            {"checks": {"history": Checking(ok=False, by_invariant={"N": 2}, worst="A half")}},
            "3 violations, such as A half",
        ),
        ({"terminal_s": None}, "still open"),
        ({"terminal_s": 10.1}, "10.1 s after the last fault"),
        ({"faults": [*GOOD.faults, fault(took_ms=None)]}, "no outcome followed"),
        ({"faults": GOOD.faults[:1]}, "0 kills of the whole deployment"),
        ({"faults": GOOD.faults[:2]}, "0 faults stop"),
        ({"faults": [fault(missed=True), *GOOD.faults[1:]]}, "1 kills"),
        ({"failures": ["the load driver ended by itself"]}, "by itself"),
    ],
)
def test_a_bad_run_is_rejected(change, why):
    report = replace(GOOD, **change)
    assert not report.ok
    assert any(why in failure for failure in report.all_failures())
    assert "FAILED" in str(report.render().renderables[-1])


def test_a_run_must_contain_enough_faults_and_outcomes():
    options = ChaosOptions(app="raytx.actors.shop:app", minutes=10)
    usual = PlannedFaults(options)
    assert usual.required == RequiredFaults(kills=150, deployments=5)
    assert usual.limits.commits_min == 10_000
    assert PlannedFaults(replace(options, faults="all")).required.deployments == 3


def test_unavailable_faults_are_refused():
    with pytest.raises(DefiniteError, match="--disk-mb"):
        possible_kinds(ChaosOptions(app="", faults="full-disk"))
    assert FaultKind.FULL_DISK in possible_kinds(ChaosOptions(app="", disk_mb=128))


def test_the_spread_of_recovery_times_is_summarized():
    assert spread([]) == {"n": 0}
    assert spread(range(1, 101)) == {"n": 100, "median": 51, "p99": 100, "max": 100}


def key_of_shard(shard):
    return next(key for key in (f"k-{n}" for n in range(100)) if partition_of_key(key) % 2 == shard)


@pytest.mark.parametrize(
    ("actor", "key", "committed", "proves"),
    [
        ("log", "any", False, True),
        ("shard-0", key_of_shard(0), False, True),
        ("shard-0", key_of_shard(1), True, False),
        ("payment", "any", True, True),
        ("payment", "any", False, False),
        ("notification", "any", True, False),
    ],
)
def test_only_outcomes_that_involve_the_actor_prove_its_recovery(actor, key, committed, proves):
    resolved = []
    recoveries = RecoveryTimer(2, lambda mark, took_ms: resolved.append((mark.number, took_ms)))
    recoveries.add(Kill(1, actor, 1_000_000))
    recoveries.see(key, 900_000, 5_000_000, committed=committed)
    # This order was submitted before the kill.
    assert resolved == []
    recoveries.see(key, 1_100_000, 5_000_000, committed=committed)
    recoveries.see(key, 1_200_000, 9_000_000, committed=committed)
    assert resolved == ([(1, 4.0)] if proves else [])
