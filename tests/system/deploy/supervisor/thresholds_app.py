"""An app that reports its threshold for garbage collection. WITH_PROVIDER adds a provider."""

import gc
import os

from pydantic import BaseModel

from raytx import App, Call, Flow, SerializableService, Service, State, Tx


class Nothing(BaseModel):
    pass


class Gauge(SerializableService):
    name = "gauge"

    def transact_read(self, state: State) -> int:
        return gc.get_threshold()[0]


class Carrier(Service):
    name = "carrier"

    def perform_fetch(self, call: Call, parcel: str) -> None: ...


gauge = Gauge()


@Flow.define(services=[gauge, Carrier()] if os.environ.get("WITH_PROVIDER") else [gauge])
async def read(tx: Tx, nothing: Nothing) -> int:
    return await tx.step(gauge.transact_read)


app = App(flows=[read])
