"""A chaos run's plan depends only on the seed, and covers every actor and kind of fault."""

from __future__ import annotations

from collections import Counter

import pytest

from raytx.errors import DefiniteError
from raytx.loadgen.chaos.fault_plan import (
    DATABASE_KINDS,
    DEPLOYS,
    DISK_KINDS,
    HEAD,
    ONE_ACTOR,
    PLANNED,
    SERVER_KINDS,
    USUAL,
    FaultKind,
    make_plan,
    parse_kinds,
)

ACTORS = ["log", "inventory", "payment", "shipping", "notification", "shard-0", "shard-1"]


def test_the_plan_depends_only_on_the_seed():
    assert make_plan(7, 600, ACTORS) == make_plan(7, 600, ACTORS)
    assert make_plan(7, 600, ACTORS).steps != make_plan(8, 600, ACTORS).steps


def test_a_ten_minute_plan_has_every_kind_of_fault_and_enough_kills():
    plan = make_plan(3, 600, ACTORS)
    kinds = plan.kinds()
    assert set(kinds) == USUAL
    assert kinds[FaultKind.ALL] >= 5
    kills = sum(
        {FaultKind.NESTED: step.times, FaultKind.TOGETHER: len(step.actors)}.get(step.kind, 1)
        for step in plan.steps
        if step.kind not in (FaultKind.STOP, FaultKind.SLOW_DISK, FaultKind.DISK_ERROR)
    )
    assert kills >= 200
    killed = Counter(
        actor
        for step in plan.steps
        if step.kind in (FaultKind.KILL, FaultKind.RAY_KILL)
        for actor in step.actors
    )
    assert set(killed) == set(ACTORS)


def test_each_planned_fault_has_the_parameters_of_its_kind():
    for step in make_plan(5, 3_000, ACTORS, PLANNED).steps:
        assert (len(step.actors) == 1) == (step.kind in ONE_ACTOR | DATABASE_KINDS)
        assert (len(step.actors) > 1) == (step.kind is FaultKind.TOGETHER)
        assert (step.hold_ms > 0) == (
            step.kind
            in (
                FaultKind.STOP,
                FaultKind.SLOW_DISK,
                FaultKind.FULL_DISK,
                FaultKind.DATABASE,
                *SERVER_KINDS,
            )
        )
        assert (step.at > 0) == (step.kind in (FaultKind.STRACE, FaultKind.DISK_ERROR))
        assert bool(step.calls) == (step.kind in DISK_KINDS)
        assert step.times == 1 or step.kind is FaultKind.NESTED
        assert not (
            step.kind in DISK_KINDS | {FaultKind.POWER} and step.actors[0].startswith("shard-")
        )
        assert str(step).startswith(step.kind)


def test_rare_kinds_are_spread_over_the_run():
    steps = make_plan(11, 600, ACTORS).steps
    places = [step.number for step in steps if step.kind in (FaultKind.ALL, *HEAD)]
    assert min(places) < len(steps) / 3
    assert max(places) > len(steps) * 2 / 3


def test_a_plan_has_only_the_requested_faults():
    assert {step.kind for step in make_plan(1, 60, ACTORS, {FaultKind.STOP}).steps} == {
        FaultKind.STOP
    }
    assert {step.kind for step in make_plan(1, 60, ACTORS, {FaultKind.ALL}).steps} == {
        FaultKind.ALL
    }
    assert {step.kind for step in make_plan(1, 30, ACTORS, HEAD).steps} == set(HEAD)
    assert not {step.kind for step in make_plan(1, 60, ACTORS, ONE_ACTOR).steps} - ONE_ACTOR


def test_deploys_alternate_and_leave_the_other_faults_as_they_were():
    steps = make_plan(2, 300, ACTORS).steps
    assert [step.kind for step in steps if step.kind in DEPLOYS] == [*DEPLOYS * 4][:7]
    others = [str(step) for step in steps if step.kind not in DEPLOYS]
    assert others == [*map(str, make_plan(2, 300, ACTORS, USUAL - {*DEPLOYS}).steps)]


def test_a_run_too_short_for_any_fault_is_refused():
    with pytest.raises(DefiniteError, match="no fault fits"):
        make_plan(1, 0.5, ACTORS, {FaultKind.KILL})


def test_fault_kinds_are_parsed_by_their_displayed_names():
    assert parse_kinds("kill, all", PLANNED) == {FaultKind.KILL, FaultKind.ALL}
    assert parse_kinds(None, PLANNED) is None
    with pytest.raises(DefiniteError, match=r"'gcs'.*kill"):
        parse_kinds("kill,gcs", ONE_ACTOR)
