"""Snapshots, exports and JSON of a service with state whose `perform_` step a flow has awaited."""

from typing import Annotated

from pydantic import BaseModel, PlainSerializer

from polling import WAIT_S
from raytx import App, Call, Event, Flow, Service, State, Tx, connect
from raytx.client.json_forms import json_outcome
from raytx.client.series import reading
from stored_data.exporting import exported


class Letter(BaseModel):
    number: Annotated[int, PlainSerializer(lambda n: f"no. {n}", when_used="json")] = 0


class Office(Service):
    name = "office"
    keys_kept_ms = 86_400_000

    def prepare_file(self, state: State) -> None:
        state["files"] = state.get("files", 0) + 1

    def commit_file(self, state: State, result: None) -> None: ...

    def rollback_file(self, state: State, result: None) -> None:
        state["files"] -= 1

    async def perform_send(self, call: Call) -> Letter:
        return Letter(number=7)

    def query_files(self, state: State) -> int:
        return state.get("files", 0)


office = Office()
reply = Event("reply", None)


@Flow.define(services=[office], events=[reply])
async def write(tx: Tx, _: Letter) -> None:
    await tx.step(office.prepare_file)
    await tx.step(office.perform_send)
    await tx.wait(reply)


app = App(flows=[write])


def test_an_open_call_keeps_its_service_in_snapshots_and_exports(data, tmp_path):
    with connect(data, app=app, in_process=True) as client:
        client.submit(write, Letter()).waiting().answer(WAIT_S)
        assert client.snapshot({"files": office.query_files}).answer(WAIT_S)["files"] == 0
        files = exported(client.deployment.place, tmp_path / "export", app)
    assert files == {"office": {"files": 0}}


def test_the_result_has_the_json_form_of_its_model(data):
    with connect(data, app=app, in_process=True) as client:
        handle = client.submit(write, Letter(), key="letter")
        handle.waiting().answer(WAIT_S)
        client.signal(reply, key="letter").answer(WAIT_S)
        outcome = handle.outcome(WAIT_S)
        with reading(client.deployment.place) as log:
            shown = json_outcome(app, "write", outcome, log.by_key("letter"))
    assert shown["results"]["send"] == {"number": "no. 7"}
