"""Two clients of a bank that soon forgets its keys. Only one of them raises `NotSent`."""

import asyncio
from contextlib import contextmanager
from typing import override

import httpx2
from pydantic import BaseModel

from raytx import App, Call, Flow, NotSent, RetryPolicy, Service, Tx

KEYS_KEPT_MS = 3_000


class Order(BaseModel):
    name: str
    service: str
    # The bank's port, and that of a system which gets a receipt after the bank has answered.
    bank: int
    receipts: int = 0
    attempts_max: int = 0


async def post(port, path, key=""):
    async with httpx2.AsyncClient(trust_env=False, verify=False, timeout=60) as client:
        await client.post(f"http://127.0.0.1:{port}/{path}", headers={"Idempotency-Key": key})


class Silent(Service):
    name = "silent"
    keys_kept_ms = KEYS_KEPT_MS
    call_ms_max = 3_000
    commit_charge = None

    @contextmanager
    def first_request(self):
        yield

    async def send(self, verb, call, order):
        with self.first_request():
            await post(order.bank, f"{verb}/{order.name}", call.idempotency_key)
        if order.receipts:
            await post(order.receipts, "receipt")

    def prepare_charge(self, call: Call, order: Order) -> str:
        asyncio.run(self.send("charge", call, order))
        return order.name

    async def rollback_charge(self, call: Call, order: Order, result: str) -> None:
        await self.send("refund", call, order)

    async def perform_pay_out(self, call: Call, order: Order) -> None:
        await self.send("pay_out", call, order)


class Declaring(Silent):
    name = "declaring"

    @contextmanager
    @override
    def first_request(self):
        try:
            yield
        except httpx2.ConnectError as error:
            raise NotSent from error


services = [Silent(), Declaring()]


@Flow.define(services=services)
async def charge(tx: Tx, order: Order) -> None:
    retry = RetryPolicy(attempt_timeout_ms=60_000, attempts_max=order.attempts_max)
    await tx.step(f"{order.service}.charge", order, prepare_retry=retry)


@Flow.define(services=services)
async def pay_out(tx: Tx, order: Order) -> None:
    tx.after_commit(f"{order.service}.pay_out", order)


app = App(flows=[charge, pay_out])
