"""An app whose first version refuses every prescription, and whose second waits for a check."""

from pydantic import BaseModel

from raytx import Abort, App, Event, Flow, SerializableService, State, Tx


class Dose(BaseModel):
    patient: str


class Cabinet(SerializableService):
    name = "cabinet"

    def transact_hand_out(self, state: State, patient: str) -> int:
        state[patient] = state.get(patient, 0) + 1
        return state[patient]


async def refuse(tx: Tx, dose: Dose) -> None:
    raise Abort("WRONG_RULE")


async def dispense(tx: Tx, dose: Dose) -> int:
    await tx.wait(checked)
    return await tx.step("cabinet.hand_out", dose.patient)


services, checked = [Cabinet()], Event("checked", Dose)
app = App(services, [
    Flow(name="dispense", version=version, input=Dose, run=run, services=services, events=[checked])
    for version, run in ((1, refuse), (2, dispense))])
