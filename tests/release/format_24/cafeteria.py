"""An app whose flow hands out a tray in a subflow, and waits for the guest's verdict."""

from pydantic import BaseModel

from raytx import Abort, App, Event, Flow, SerializableService, State, Subflow, Tx


class Tray(BaseModel):
    guest: str


class Counter(SerializableService):
    name = "counter"

    def transact_move(self, state: State, move: tuple[str, int]) -> None:
        state[move[0]] = [*state.get(move[0], []), move[1]]

    def query_moves(self, state: State) -> dict[str, list[int]]:
        return {guest: state[guest] for guest in ("kept", "returned")}


async def hand_out(tx: Tx, tray: Tray) -> Tray:
    await tx.step("counter.move", (tray.guest, 1))
    return tray


async def take_back(tx: Tx, tray: Tray) -> None:
    await tx.step("counter.move", (tray.guest, -1))


async def serve(tx: Tx, tray: Tray) -> None:
    await tx.step(handing.prepare, tray)
    if not await tx.wait(tasted):
        raise Abort("RETURNED")


counter, tasted = Counter(), Event("tasted", bool)
handing = Subflow(do=Flow(name="hand_out", input=Tray, run=hand_out, services=[counter]),
                  undo=Flow(name="take_back", input=Tray, run=take_back, services=[counter]))
app = App([counter, handing], [Flow(name="serve", input=Tray, run=serve, services=[handing], events=[tasted]), *handing.raytx_flows])
