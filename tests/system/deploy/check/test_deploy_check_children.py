"""A deploy may replace the version of a subflow's child that its own bug has parked."""

import pytest
from pydantic import BaseModel

from polling import WAIT_S, until
from raytx import (
    App,
    Call,
    DefiniteError,
    Flow,
    NotYet,
    Service,
    Subflow,
    TransactionQuery,
    Tx,
    connect,
)


class Loan(BaseModel):
    trouble: str


class Bureau(Service):
    name = "bureau"

    async def prepare_score(self, call: Call, trouble: str) -> NotYet | None:
        asked.add(call.reference)
        return NotYet("checking") if trouble == "wait" else None

    async def commit_score(self, call: Call, trouble: str, result: None) -> None: ...

    async def rollback_score(self, call: Call, trouble: str, result: None) -> None: ...


asked = set()


def release(version: int, *, is_fixed: bool = False, has_bureau: bool = True) -> App:
    async def assess(tx: Tx, loan: Loan) -> None:
        if has_bureau:
            await tx.step("bureau.score", loan.trouble)
        if not is_fixed:
            raise KeyError("rate")

    async def lend(tx: Tx, loan: Loan) -> None:
        await tx.step("assess.prepare", loan)

    services = [Bureau()] if has_bureau else []
    do = Flow(name="assess", version=version, input=Loan, run=assess, services=services)
    parent = Flow(name="lend", input=Loan, run=lend, services=[Subflow(do=do, undo=None)])
    return App(flows=[parent])


def leave_open(data, *troubles: str) -> None:
    asked.clear()
    with connect(data, app=release(2), in_process=True) as client:
        for trouble in troubles:
            client.start("lend", Loan(trouble=trouble), key=trouble).answer(WAIT_S)
        until(lambda: len(asked) == len(troubles))
        parked = TransactionQuery(flow="assess", parked=True)
        until(lambda: client.transactions(parked).answer(WAIT_S))


def test_the_child_moves_to_the_newer_version(tmp_path):
    leave_open(tmp_path, "bug")
    with connect(tmp_path, app=release(3, is_fixed=True), in_process=True) as client:
        assert client.lookup(key="bug").outcome(WAIT_S).committed
    assert len(asked) == 2


@pytest.mark.parametrize(
    ("troubles", "app"),
    [
        pytest.param(["bug"], release(1, is_fixed=True), id="older version"),
        pytest.param(["bug"], release(3, is_fixed=True, has_bureau=False), id="no rollback"),
        pytest.param(["bug", "wait"], release(3, is_fixed=True), id="a healthy child"),
    ],
)
def test_any_other_child_needs_its_version(tmp_path, troubles, app):
    leave_open(tmp_path, *troubles)
    with pytest.raises(DefiniteError, match="no longer has this version"):
        connect(tmp_path, app=app, in_process=True)
