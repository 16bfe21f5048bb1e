"""Given/expect scenarios on the tests' own app: single faults and their required results."""

from __future__ import annotations

import pytest

from raytx.errors import DefiniteError
from raytx.testing import given
from simulation.trips import app

TRIP = {"name": "north", "people": 2}


def test_a_scenario_runs_without_faults() -> None:
    ended = (
        given(app)
        .submitted("book_trip", TRIP)
        .expect(
            "COMMITTED",
            flight="COMMITTED",
            hotel="COMMITTED",
            car="COMMITTED",
            pay="COMMITTED",
            tell="DONE",
        )
    )
    assert ended.totals("flights") == {"taken": 2}
    assert ended.results("transaction-0")["hotel"] == {"price": 6}


@pytest.mark.parametrize("power", [False, True])
@pytest.mark.parametrize("role", ["log", "purse", "flights"])
def test_a_scenario_survives_a_crash_between_write_and_sync(role: str, power: bool) -> None:
    given(app).submitted("book_trip", TRIP).crash(
        role, "between write and sync", power=power
    ).expect("COMMITTED", tell="DONE")


def test_a_scenario_survives_a_shard_crash_before_the_outcome_is_returned() -> None:
    ended = (
        given(app)
        .submitted("book_trip", TRIP)
        .crash("shard-0", "before sending", what="outcomes")
        .expect("COMMITTED")
    )
    assert "crashes: shard-0/1 before sending (outcomes)" in ended.story


def test_a_refusal_rolls_everything_back() -> None:
    ended = (
        given(app)
        .submitted("book_trip", TRIP)
        .refused_by("cars")
        .expect("ABORTED", "SIMULATED_DECLINE", car="REFUSED", flight="ROLLED_BACK", tell="")
    )
    assert ended.totals("flights") == {"taken": 0}


def test_a_cancel_aborts_the_transaction() -> None:
    given(app).submitted("book_trip", TRIP, cancelled_ms=5).expect(
        "ABORTED", "E_CANCELLED", flight="ROLLED_BACK"
    )


@pytest.mark.parametrize("fault", ["lose", "double", "swap", "late"])
def test_a_scenario_survives_a_lost_or_faulty_reply(fault: str) -> None:
    given(app).submitted("book_trip", TRIP).message(fault, "replies", nth=2).expect("COMMITTED")


def test_two_submits_with_one_key_are_one_transaction() -> None:
    ended = (
        given(app).submitted("book_trip", TRIP, key="k").submitted("book_trip", TRIP, key="k").run()
    )
    ended.expect("k", "COMMITTED")
    assert ended.totals("flights") == {"taken": 2}


def test_a_fault_that_never_happens_is_an_error() -> None:
    with pytest.raises(AssertionError, match="never happened: Crash"):
        given(app).submitted("book_trip", TRIP).crash("log", "after the sync", nth=100).run()


def test_an_unexpected_outcome_is_reported_with_the_trace() -> None:
    with pytest.raises(
        AssertionError, match=r"transaction-0: COMMITTED .*expected ABORTED(.|\n)*answered: "
    ):
        given(app).submitted("book_trip", TRIP).expect("ABORTED")


def test_an_unknown_role_is_an_error() -> None:
    with pytest.raises(DefiniteError, match="role: there is no 'ships'; choose from log, flights"):
        given(app).submitted("book_trip", TRIP).crash("ships", "before the write")
