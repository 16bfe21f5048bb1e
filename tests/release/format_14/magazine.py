"""The app of the samples of data formats 14 and 15: a series that pays for each issue."""

from contextlib import suppress

from pydantic import BaseModel

from raytx import App, Call, Event, Flow, Service, Tx, WaitTimeout

# The idempotency key of each issue's capture.
captured: dict[int, str] = {}


class Issue(BaseModel):
    number: int


class Authorization(BaseModel):
    key: str


class Cards(Service):
    name = "cards"

    async def prepare_charge(self, call: Call, request: Issue) -> Authorization:
        return Authorization(key=call.reference)

    async def commit_charge(self, call: Call, request: Issue, result: Authorization) -> None:
        captured[request.number] = call.reference

    async def rollback_charge(self, call: Call, request: Issue, result: Authorization | None) -> None: ...


async def run_deliver(tx: Tx, issue: Issue) -> None:
    await tx.step(cards.prepare_charge, issue)
    if issue.number > 1:
        with suppress(WaitTimeout):
            await tx.wait(printed)
    tx.start("deliver", Issue(number=issue.number + 1), key=f"issue/{issue.number + 1}")


cards, printed = Cards(), Event("printed", Issue)
app = App(services=[cards], flows=[Flow(name="deliver", input=Issue, run=run_deliver, services=[cards], events=[printed])])
