"""Some schedule catches each seeded bug, and finds nothing in the unchanged product."""

from __future__ import annotations

import pytest

from raytx.actors.runtime.steps.ledger import Action, RowState, decide
from raytx.testing import Options
from raytx.wire.messages import Command, Kind
from samples import sample
from seeded.bugs import BUGS
from seeded.catch import SCHEDULES, blackout, hunt, hunt_again, known_schedules, simulator
from seeded.patching import Bug, Cell, Edit

KNOWN = known_schedules()


@pytest.mark.parametrize("bug", BUGS, ids=lambda bug: bug.name)
def test_a_seeded_bug_is_caught(bug: Bug) -> None:
    caught = hunt_again(bug, KNOWN.get(bug.name))
    assert caught.by, "the bug survived; search further with python -m tests.seeded.hunt --refresh"
    if bug.workload in SCHEDULES:
        assert simulator(bug.workload).run(caught.seed, caught.options).violation is None


def test_outcomes_that_a_client_missed_before_a_calm_phase_raise_no_alarm() -> None:
    for seed in range(6):
        options = Options(repeat=1.0, double=0.4, late=0.2, late_ms=4_000, reloads=1, calm=4)
        assert simulator("order").run(seed, options).violation is None


def test_every_seeded_bug_has_its_own_name() -> None:
    assert len({bug.name for bug in BUGS}) == len(BUGS)


def test_every_seeded_bug_applies_to_the_current_source() -> None:
    for bug in BUGS:
        with bug.applied():
            pass


def test_an_edit_is_reverted_afterwards() -> None:
    command = Command("0" * 32, "pay", Kind.PREPARE, attempt=1, epoch=1, operation="pay")
    edit = Edit(
        "raytx.actors.runtime.steps.ledger:decide",
        "if row is None:",
        "if row is None and command.attempt > 1:",
    )
    before = decide.__code__
    with edit.applied(), pytest.raises(AttributeError):
        decide(None, command, watermark_ms=0, exempt=())
    assert decide.__code__ is before
    assert decide(None, command, watermark_ms=0, exempt=()) is Action.RUN_PREPARE


def test_a_second_edit_of_one_function_adds_to_the_first() -> None:
    edits = (
        Edit(
            "raytx.actors.runtime.steps.ledger:decide", "if row is None:", "if row is None or True:"
        ),
        Edit(
            "raytx.actors.runtime.steps.ledger:decide",
            "return TABLE[None, command.kind]",
            "return Action.ACK",
        ),
    )
    with Bug("both", "", edits).applied():
        assert (
            decide(
                None,
                Command("0" * 32, "pay", Kind.PREPARE, attempt=1, epoch=1, operation="pay"),
                watermark_ms=0,
                exempt=(),
            )
            is Action.ACK
        )


def test_an_edit_that_does_not_match_the_source_is_an_error() -> None:
    for old in ("no such text", "row"):
        edit = Edit("raytx.actors.runtime.steps.ledger:decide", old, "")
        with pytest.raises(LookupError, match="adapt the seeded bug"), edit.applied():
            pass


def test_an_edit_that_uses_an_undefined_name_is_an_error() -> None:
    for new in ("Nothing()", "[Nothing for _ in ()]"):
        edit = Edit(
            "raytx.actors.runtime.steps.ledger:decide",
            "return TABLE[None, command.kind]",
            f"return {new}",
        )
        with pytest.raises(LookupError, match="Nothing"), edit.applied():
            pass


def test_a_seeded_ledger_table_entry_that_changes_nothing_is_an_error() -> None:
    with pytest.raises(AssertionError), Cell(RowState.DONE, Kind.PERFORM, Action.ACK).applied():
        pass


def test_the_bug_hunt_finds_nothing_in_the_unchanged_product() -> None:
    assert hunt(Bug("none", "", ()), range(sample(5, long=20))).by == ""
    blackout().expect("COMMITTED")
