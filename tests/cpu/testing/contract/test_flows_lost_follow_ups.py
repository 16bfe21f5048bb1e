"""The contract check notes a kept direct step whose after-commit steps a cancel would drop."""

from datetime import timedelta

import pytest
from pydantic import BaseModel

from raytx import App, Call, DatabaseService, Flow, Service, State, Tx
from raytx.testing import check_app, with_fakes


class Ticket(BaseModel):
    pass


class Box(DatabaseService):
    name = "box"
    transaction_isolation = "SERIALIZABLE"

    def prepare_open(self, db, seat: int) -> None: ...

    def rollback_open(self, db, seat: int, result: None) -> None: ...

    def prepare_cancel(self, db, seat: int) -> None: ...

    rollback_cancel = None

    def transact_close(self, db, seat: int) -> None: ...


class FakeBox(Service):
    name = "box"

    def prepare_open(self, state: State, seat: int) -> None: ...

    def rollback_open(self, state: State, seat: int, result: None) -> None: ...

    prepare_cancel = prepare_close = prepare_open
    rollback_close = rollback_open
    commit_open = commit_cancel = commit_close = rollback_cancel = None


class Annex(Box):
    name = "annex"


class FakeAnnex(FakeBox):
    name = "annex"


class Refunds(Service):
    name = "cards"

    async def perform_refund(self, call: Call, cents: int) -> None: ...


@Flow.define(services=[])
async def repay(tx: Tx, ticket: Ticket) -> None: ...


def notes_on(script):
    async def run(tx: Tx, ticket: Ticket) -> None:
        for action in script.split():
            if action == "refund":
                tx.after_commit("cards.refund", 100)
            elif action == "start":
                tx.start(repay, ticket, key="repay")
            elif action == "sleep":
                await tx.sleep(timedelta(hours=1))
            else:
                await tx.step(action, 1)

    services = [Box(), Annex(), Refunds()]
    flow = Flow(name="cancel", input=Ticket, run=run, services=services, example=lambda _: {})
    app = with_fakes(App(flows=[flow, repay]), FakeBox(), FakeAnnex())
    reports = check_app(app, services=["cards"], examples=2, cases=0)
    (report,) = (one for one in reports if one.is_flow)
    assert report.ok, report
    return [note for note in report.notes if "has no undo" in note]


@pytest.mark.parametrize(
    ("script", "lost"),
    [
        ("box.cancel refund", "cards.perform_refund"),
        ("refund box.cancel", "cards.perform_refund"),
        ("box.cancel sleep refund refund", "cards.perform_refund"),
        ("box.cancel box.open box.close refund", "cards.perform_refund"),
        ("annex.open box.cancel refund", "cards.perform_refund"),
        ("box.cancel refund start", "cards.perform_refund and tx.start"),
    ],
)
def test_a_note_names_the_step_what_it_may_lose_and_the_safe_shape(script, lost):
    (note,) = notes_on(script)
    assert note.startswith("box.prepare_cancel (")
    assert "test_flows_lost_follow_ups.py" in note
    assert f"without {lost}." in note
    assert "transact_ step, which commits together with tx.after_commit" in note


@pytest.mark.parametrize(
    "script", ["box.close refund", "box.open refund", "box.open box.cancel refund", "box.cancel"]
)
def test_a_safe_shape_gets_no_note(script):
    assert notes_on(script) == []
