"""An app whose renewals send invoice numbers to a provider, and take other numbers in a rerun."""

from datetime import timedelta

from pydantic import BaseModel

from raytx import App, Call, Event, Flow, SerializableService, Service, State, Tx


class Member(BaseModel):
    name: str


class InvoiceNumbers(SerializableService):
    name = "invoices"

    def transact_next(self, state: State, member: Member) -> int:
        state["last"] = state.get("last", 0) + 1
        return state["last"]


class Collector(Service):
    name, call_ms_max, is_down = "collector", 200, False
    keys_kept_ms = timedelta.max

    async def prepare_charge(self, call: Call, invoice: int) -> int:
        if Collector.is_down:
            raise ConnectionError("503")
        return invoice

    async def commit_charge(self, call: Call, invoice: int, result: int) -> None: ...

    async def rollback_charge(self, call: Call, invoice: int, result: int | None) -> None: ...


async def renew(tx: Tx, member: Member) -> None:
    await tx.step("collector.charge", await tx.step("invoices.next", member))
    await tx.wait(confirmed)


async def bill(tx: Tx, member: Member) -> None:
    tx.start("renew", member, key="renewal")


async def sell(tx: Tx, member: Member) -> None:
    await tx.step("invoices.next", member)


services, confirmed = [InvoiceNumbers(), Collector()], Event("confirmed", Member)
app = App(services, [Flow(name=run.__name__, input=Member, run=run, services=services, events=[confirmed]) for run in (renew, bill, sell)])
