"""Transfers that debit one account, call a provider and credit another."""

import asyncio

from pydantic import BaseModel

from raytx import App, Call, Flow, SerializableService, Service, State, Tx


class Transfer(BaseModel):
    payer: str
    payee: str
    amount: int


class Balances(SerializableService):
    name = "balances"

    def transact_book(self, state: State, entry: tuple[str, int]) -> None:
        account, amount = entry
        state[account] = state.get(account, 0) + amount

    def query_balance(self, state: State, account: str) -> int:
        return state.get(account, 0)


class Clearing(Service):
    name = "clearing"
    call_ms_max = 5_000

    async def prepare_clear(self, call: Call, transfer: Transfer) -> None:
        await asyncio.sleep(0.02)

    async def commit_clear(self, call: Call, transfer: Transfer, result: None) -> None: ...

    async def rollback_clear(self, call: Call, transfer: Transfer, result: None) -> None: ...


async def send(tx: Tx, transfer: Transfer) -> None:
    await tx.step("balances.book", (transfer.payer, -transfer.amount), name="debit")
    await tx.step("clearing.clear", transfer)
    await tx.step("balances.book", (transfer.payee, transfer.amount), name="credit")


services = [Balances(), Clearing()]
app = App(services, [Flow(name="send", input=Transfer, run=send, services=services)])
