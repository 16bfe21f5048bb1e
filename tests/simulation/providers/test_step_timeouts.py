"""A step's `timeout` ends it in an outage of a provider or a database, and through a restart."""

from datetime import timedelta
from unittest.mock import patch

import pytest

from raytx import App, DatabaseService, Flow
from raytx.testing.simulation.processes.service import SimulatedService
from simulation import box_office as scripts
from simulation.box_office import (
    CALL_IN_OUTAGE,
    KINDS,
    PAY,
    RAISING_CALL,
    SHIP,
    SQL_WRITE,
    Script,
    World,
    box_office,
    opened,
    with_timeout,
)
from simulation.databases.server import OpenTransaction

TIMED_CALL = with_timeout(CALL_IN_OUTAGE)
MINUTE = timedelta(minutes=1)
MINUTE_MS = 60_000


def note_call(_service, db: OpenTransaction, what: tuple[str, str, int]) -> None:
    World.keys[what[:2]].add("called")


class LockingBank(DatabaseService):
    name = "bank"
    transaction_isolation = "READ COMMITTED"
    transact_call = note_call


class DirectBank(DatabaseService):
    name = "bank"
    transaction_isolation = "READ COMMITTED"
    prepare_call = note_call

    def rollback_call(self, db: OpenTransaction, what: tuple[str, str, int], result: None) -> None:
        pass


def office_of(bank):
    order = Flow(name="order", input=Script, run=scripts.order, services=[bank])
    start = Flow(
        name="start", input=Script, run=scripts.start, services=[], example=lambda _: Script()
    )
    return opened(App(flows=[order, start]))


@pytest.mark.parametrize("in_subflow", [False, True])
@pytest.mark.parametrize("kind", KINDS)
def test_refused_connections_abort_the_order_at_the_timeout(kind, in_subflow):
    with box_office() as office:
        office.order([PAY, TIMED_CALL], kind, in_subflow=in_subflow)
        state, taken_s = office.watch(20)
        assert state == "E_TIMEOUT"
        assert 4 <= taken_s <= 7
        assert office.heal() == "E_TIMEOUT"


@pytest.mark.parametrize("in_subflow", [False, True])
@pytest.mark.parametrize("kind", ["woken", "started"])
def test_a_bug_parks_the_order_until_it_is_fixed(kind, in_subflow):
    with box_office() as office:
        office.order([PAY, with_timeout(RAISING_CALL)], kind, in_subflow=in_subflow)
        assert office.watch(20).state == "parked"
        World.is_healed = True
        office.restart(after=MINUTE)
        assert office.heal() == "booked"


def test_an_open_breaker_parks_no_order():
    keys = [f"order {number}" for number in range(30)]
    with box_office() as office:
        for key in keys:
            office.order([TIMED_CALL], "started", key=key, in_subflow=False, then_s=0.7)
        office.run_for(6_000)
        assert {office.state(key) for key in keys} == {"E_TIMEOUT"}


@pytest.mark.parametrize("in_subflow", [False, True])
def test_a_provider_is_not_called_once_the_timeout_has_passed_during_a_restart(in_subflow):
    with box_office() as office:
        office.disturb_courier("never")
        office.order([PAY, with_timeout(SHIP)], "started", in_subflow=in_subflow, then_s=2)
        office.restart(after=MINUTE)
        assert (office.heal(), office.keys("ship")) == ("E_TIMEOUT", 0)


def test_a_forgotten_key_parks_the_order_even_after_the_timeout():
    keys_kept = patch.object(SimulatedService, "load_keys_kept_ms", return_value=MINUTE_MS)
    with keys_kept, box_office() as office:
        office.disturb_courier("never")
        office.order([with_timeout(SHIP)], "started", in_subflow=False, then_s=1)
        office.restart(after=10 * MINUTE)
        office.run_for(20_000)
        assert [parked.code for parked in office.stored("order").parked] == ["E_KEY_FORGOTTEN"]


def test_an_answer_that_the_log_lacks_counts_after_a_restart():
    with box_office(has_sql=True) as office:
        office.databases["tables"].crash(office.now_ms + 2_000)
        office.order([with_timeout(PAY), SQL_WRITE], "started", in_subflow=False, then_s=1)
        assert office.state() == "waits"
        office.restart(after=MINUTE)
        assert (office.heal(), office.keys()) == ("booked", 1)


@pytest.mark.parametrize("kind", KINDS)
@pytest.mark.parametrize("bank", [LockingBank, DirectBank])
def test_an_outage_of_a_database_aborts_the_order_at_the_timeout(bank, kind):
    with office_of(bank()) as office:
        office.databases["bank"].crash(office.now_ms + MINUTE_MS)
        office.order([with_timeout(PAY)], kind, in_subflow=False)
        state, taken_s = office.watch(20)
        assert state == "E_TIMEOUT"
        assert 4 <= taken_s <= 6


def test_a_direct_step_does_not_run_once_its_timeout_has_passed_during_a_restart():
    with office_of(DirectBank()) as office:
        office.databases["bank"].crash(office.now_ms + 1_100)
        office.order([with_timeout(PAY)], "started", in_subflow=False, then_s=1)
        office.restart(after=MINUTE)
        assert (office.heal(), office.keys()) == ("E_TIMEOUT", 0)
