"""An app in which two opposed swaps deadlock, so that one of them rewinds."""

from datetime import timedelta

from pydantic import BaseModel

from raytx import Abort, App, Call, Event, Flow, NotYet, SerializableService, Service, State, Tx


class Swap(BaseModel):
    first: str
    second: str


class Desks(SerializableService):
    name = "desks"

    def transact_use(self, state: State, desk: str) -> int:
        state[desk] = state.get(desk, 0) + 1
        return state[desk]


class Porter(Service):
    name, call_ms_max, callers = "porter", 200, set()
    keys_kept_ms = timedelta.max

    async def prepare_carry(self, call: Call, uses: int) -> int | NotYet:
        self.callers.add(call.transaction)
        return uses if len(self.callers) > 1 else NotYet("waiting for the other swap")

    async def commit_carry(self, call: Call, uses: int, result: int) -> None: ...

    async def rollback_carry(self, call: Call, uses: int, result: int | None) -> None: ...


async def swap(tx: Tx, data: Swap) -> None:
    if not data.first:
        raise Abort("NO_DESK")
    uses = await tx.step("porter.carry", await tx.step("desks.use", data.first, name="leave"))
    await tx.step("desks.use", data.second, name="enter")
    if uses > 1:
        await tx.wait(confirmed)


services, confirmed = [Desks(), Porter()], Event("confirmed", Swap)
app = App(services, [Flow(name="swap", input=Swap, run=swap, services=services, events=[confirmed])])
