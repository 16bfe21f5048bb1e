"""An app whose handler submits the next transaction to its own deployment."""

import asyncio

from pydantic import BaseModel

from raytx import App, Call, Flow, Service, Tx, connect


class Renewal(BaseModel):
    data: str
    month: int


class Calendar(Service):
    name = "calendar"

    async def perform_book(self, call: Call, request: Renewal) -> Renewal:
        self.client = await asyncio.to_thread(connect, request.data)
        await self.client.submit("renew", request, key=f"month-{request.month}")
        return request


async def renew(tx: Tx, renewal: Renewal) -> None:
    if renewal.month == 1:
        tx.after_commit(calendar.perform_book, Renewal(data=renewal.data, month=2))


calendar = Calendar()
app = App([calendar], [Flow(name="renew", input=Renewal, run=renew, services=[calendar])])
