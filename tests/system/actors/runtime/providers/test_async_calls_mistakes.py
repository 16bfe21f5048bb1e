"""A prepare that ends with a mistake fails at once, and is undone like an unanswered one."""

import asyncio
from pathlib import Path

import pytest
from pydantic import BaseModel

from polling import WAIT_S
from raytx import App, Call, Flow, Service, Tx, connect
from raytx.app_code.write_guard import guard


class Invoice(BaseModel):
    file: Path
    before: str


class Invoices(Service):
    name = "invoices"
    call_ms_max = 2_000

    def __init__(self):
        super().__init__()
        self.calls = []

    async def prepare_write(self, call: Call, request: Invoice) -> None:
        self.calls.append("prepare")
        if request.before == "outage" and call.attempt == 1:
            raise TimeoutError
        if request.before == "task":
            self.charge = asyncio.create_task(asyncio.sleep(1))
        try:
            await asyncio.wait_for(asyncio.sleep(0.01), 0 if request.before == "timeout" else None)
        except TimeoutError:
            request.file.write_text("no answer")
        request.file.write_text("40.00")

    commit_write = None

    async def rollback_write(self, call: Call, request: Invoice, result: None) -> None:
        self.calls.append("rollback")


@pytest.mark.parametrize(
    ("before", "calls"),
    [
        # raytx cannot tell this from a handler that has left a request with a thread of its SDK.
        ("nothing", ["prepare", "rollback", "rollback"]),
        ("task", ["prepare", "rollback", "rollback"]),
        ("timeout", ["prepare", "rollback", "rollback"]),
        ("outage", ["prepare", "prepare", "rollback", "rollback"]),
    ],
)
def test_the_rollback_is_repeated_because_a_request_may_be_in_flight(tmp_path, before, calls):
    invoices = Invoices()

    @Flow.define(services=[invoices])
    async def bill(tx: Tx, invoice: Invoice) -> None:
        await tx.step(invoices.prepare_write, invoice)

    guard(tmp_path / "release")
    with connect(tmp_path / "data", app=App(flows=[bill]), in_process=True) as client:
        handle = client.submit(bill, Invoice(file=tmp_path / "release/1.txt", before=before))
        outcome = handle.applied().answer(WAIT_S)
    assert outcome.code == "E_SERVICE_DEFINITION"
    assert "lost with a later deploy" in outcome.message
    assert invoices.calls == calls
