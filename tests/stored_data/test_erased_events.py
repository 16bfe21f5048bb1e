"""Erasing a flow removes the events that it has received, and the records of which ones it took."""

from __future__ import annotations

from datetime import timedelta

from polling import WAIT_S
from raytx import App, Event, Flow, Tx, connect
from raytx.admin.timeline.history import timeline
from stored_data import clinic
from stored_data.clinic import ANN, Note, Visit, assert_audit_passes, settle
from stored_data.erasing import forget, places_of

symptom = Event("symptom", Note)


async def consult(tx: Tx, visit: Visit) -> None:
    await tx.wait(clinic.answer, timeout=timedelta(days=1), item=visit.email)
    await tx.receive(symptom, timeout=timedelta(0))
    await tx.step(clinic.rooms.prepare_take, visit)
    await tx.receive(symptom, timeout=timedelta(0))


consultation = Flow(
    name="consult",
    input=Visit,
    run=consult,
    services=[clinic.rooms],
    events=[clinic.answer, symptom],
    **clinic.SEARCHABLE,
)
app = App(services=[clinic.rooms], flows=[consultation])


def test_received_events_are_erased_and_not_reported_as_never_taken(data) -> None:
    with connect(data, app=app, in_process=True) as client:
        place = client.deployment.place
        handle = client.submit(consultation, Visit(email=ANN))
        handle.waiting().answer(WAIT_S)
        for number in range(2):
            note = Note(text=f"{ANN} coughs")
            item = f"{ANN}/{number}"
            client.signal(symptom, note, key=handle.key, item=item).answer(WAIT_S)
        ended = clinic.answered(client, handle, ANN).transaction
        settle(client)
        ((done, code),) = forget(client)
        assert done == "done"
        assert code == ""
        assert places_of(ANN, data) == []
        assert_audit_passes(place, app)
        assert [one.taken for one in timeline(place.path, app, ended).flow.events] == [True] * 3
