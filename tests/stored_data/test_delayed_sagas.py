"""The results that a delayed saga logs with its COMMIT are audited and erased."""

from __future__ import annotations

from datetime import timedelta

from raytx import App, Flow, Tx, connect
from stored_data import clinic
from stored_data.clinic import ANN, Visit, assert_audit_passes, read_log, settle, visit
from stored_data.erasing import forget, places_of

RESULTS = {"take": {"text": f"a room for {ANN}"}, "pay": {"text": f"paid by {ANN}"}}


async def recall(tx: Tx, visit: Visit) -> None:
    tx.start(clinic.walk_in, visit, key="child", at=tx.now + timedelta(milliseconds=50))


recalling = Flow(name="recall", input=Visit, run=recall, services=[], **clinic.SEARCHABLE)
app = App(services=clinic.app.services, flows=[*clinic.SAGAS, recalling])


def test_forget_finds_the_child_by_its_label_and_erases_its_logged_results(data) -> None:
    with connect(data, app=app, in_process=True) as client:
        visit(client, ANN, "recall")
        assert client.lookup(key="child").outcome().results == RESULTS
        settle(client)
        with read_log(client.deployment.place) as log:
            (child,) = log.load(["child"], [])
        assert {one.step for one in child.decided.flow.answers} == RESULTS.keys()
        assert_audit_passes(client.deployment.place, app)
        assert forget(client) == [("done", "")] * 2
        assert places_of(ANN, data) == []
        assert_audit_passes(client.deployment.place, app)
        outcome = client.lookup(key="child").outcome()
    assert outcome.committed is True
    assert outcome.has_results is False
