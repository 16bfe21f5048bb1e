"""The steps of a subflow's child are undone before the parent's earlier steps."""

from contextlib import suppress
from datetime import timedelta

import pytest
from pydantic import BaseModel

from raytx import Abort, App, Call, Flow, Service, StepError, Subflow, Tx
from raytx.testing import given

UNDONE = []
FAILURES = []


class Rental(BaseModel):
    failures: int
    ending: str


class Cloud(Service):
    name = "cloud"
    commit_gpu = commit_machine = None

    async def prepare_gpu(self, call: Call) -> None: ...
    async def prepare_machine(self, call: Call, rental: Rental) -> None: ...

    async def rollback_gpu(self, call: Call, result: None) -> None:
        UNDONE.append("gpu")

    async def rollback_machine(self, call: Call, rental: Rental, result: None) -> None:
        if len(FAILURES) < rental.failures:
            FAILURES.append(call.reference)
            raise ConnectionResetError
        UNDONE.append("machine")


cloud = Cloud()


@Flow.define(services=[cloud])
async def boot(tx: Tx, rental: Rental) -> None:
    await tx.step(cloud.prepare_machine, rental)
    if rental.ending == "cancel":
        await tx.sleep(timedelta(seconds=20))
    raise Abort("BOOT_FAILED")


booting = Subflow(do=boot, undo=None)


@Flow.define(services=[cloud, booting])
async def rent(tx: Tx, rental: Rental) -> None:
    await tx.step(cloud.prepare_gpu)
    with suppress(*[StepError] * (rental.ending == "catch")):
        await tx.step(booting.prepare, rental)
    raise Abort("GAVE_UP")


@pytest.mark.parametrize("failures", [0, 10, 30])
@pytest.mark.parametrize("ending", ["abort", "catch", "cancel"])
def test_the_parent_waits_for_the_rollbacks_of_an_aborted_child(ending, failures):
    UNDONE.clear()
    FAILURES.clear()
    cancel = {"cancelled_ms": 3_000} if ending == "cancel" else {}
    rental = Rental(failures=failures, ending=ending)
    given(App(flows=[rent])).submitted(rent, rental, **cancel).expect("ABORTED")
    assert UNDONE == ["machine", "gpu"]


class Desk(Service):
    name = "desk"

    async def query_return(self, call: Call) -> None:
        UNDONE.append("undo")

    async def query_bill(self, call: Call) -> None:
        UNDONE.append("next step")


desk = Desk()


@Flow.define(services=[cloud])
async def boot_if_possible(tx: Tx, rental: Rental) -> Rental:
    with suppress(Abort):
        async with tx.attempt():
            await boot(tx, rental)
    return rental


@Flow.define(services=[desk])
async def give_back(tx: Tx, rental: Rental) -> None:
    await tx.step(desk.query_return)


@pytest.mark.parametrize("undo", [None, give_back])
def test_the_rollbacks_of_a_committed_child_delay_only_the_parents_rollbacks(undo):
    trying = Subflow(do=boot_if_possible, undo=undo)

    @Flow.define(services=[cloud, desk, trying])
    async def rent_any(tx: Tx, rental: Rental) -> None:
        await tx.step(cloud.prepare_gpu)
        await tx.step(trying.prepare, rental)
        await tx.step(desk.query_bill)
        raise Abort("GAVE_UP")

    UNDONE.clear()
    FAILURES.clear()
    rental = Rental(failures=30, ending="abort")
    given(App(flows=[rent_any])).submitted(rent_any, rental).expect("ABORTED", code="GAVE_UP")
    assert ["next step", "machine", *["undo"] * bool(undo), "gpu"] == UNDONE
