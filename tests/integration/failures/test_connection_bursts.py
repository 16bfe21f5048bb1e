"""A burst waits for its turn at a busy service, without taking the room of other sagas."""

import asyncio
import threading
from unittest.mock import create_autospec

import pytest
from pydantic import BaseModel

from polling import WAIT_S, until
from raytx import App, Call, Event, Flow, RaytxError, Service, Settings, connect
from raytx.orchestrator.core.load.service_limits import ServiceLimits


class Order(BaseModel):
    waits: bool = False


class Provider(Service):
    name = "provider"
    is_open = threading.Event()

    async def prepare_call(self, call: Call, request: Order) -> Order:
        while not self.is_open.is_set():
            await asyncio.sleep(0.01)
        return request

    async def commit_call(self, call: Call, request: Order, result: Order) -> None: ...

    async def rollback_call(self, call: Call, request: Order, result: Order | None) -> None: ...


async def pay(tx, order: Order) -> None:
    await tx.step("provider.call", order)
    if order.waits:
        await tx.wait(GO)


async def other(tx, _: Order) -> None: ...


GO = Event("go", Order)
provider = Provider()
flows = [
    Flow(name="pay", input=Order, run=pay, services=[provider], events=[GO]),
    Flow(name="other", input=Order, run=other, services=[]),
]


def test_a_burst_waits_while_other_sagas_run(tmp_path, monkeypatch):
    monkeypatch.setattr("raytx.orchestrator.core.load.service_limits.STALLED_MS", 600_000)
    working = create_autospec(ServiceLimits.on_working, side_effect=ServiceLimits.on_working)
    monkeypatch.setattr(ServiceLimits, "on_working", working)
    app = App(services=[provider], flows=flows)
    settings = Settings(open_transactions_max=64)
    with connect(tmp_path, app=app, in_process=True, settings=settings) as client:
        handles = []
        for _ in range(6):
            handles += [client.submit("pay", {}) for _ in range(10)]
            assert client.submit("other", {}).outcome(WAIT_S).committed
        # Steps leave the service's bulkhead for that of its calls, so both may briefly have room.
        until(lambda: working.call_args and working.call_args.args[0].awaiting_outside >= 16)
        with pytest.raises(RaytxError, match="E_OVERLOADED"):
            client.submit("pay", {}, deadline_ms=1).outcome(WAIT_S)
        handles.append(client.submit("pay", {"waits": True}, key="signalled"))
        client.signal(GO, {}, key="signalled")
        assert client.submit("other", {}).outcome(WAIT_S).committed
        provider.is_open.set()
        assert [handle.outcome(WAIT_S).committed for handle in handles] == [True] * 61
