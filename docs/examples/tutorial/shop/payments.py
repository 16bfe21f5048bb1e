"""raytx cannot roll back a provider, so this service says how to confirm and cancel a charge."""

import asyncio

from pydantic import BaseModel

from raytx import Call, Refused, Service, repeatable
from raytx.testing import provider_books


class Charge(BaseModel):
    card: str
    cents: int


class FakeProvider:
    """Replace this with your provider's client. `raytx test` checks what it records.

    If a handler's first request cannot connect, raise `raytx.NotSent`; see "Call a provider".
    """

    async def authorize(self, charge: Charge, reference: str, idempotency_key: str) -> bool:
        await asyncio.sleep(0)
        if charge.card == "declined":
            return False
        provider_books().hold(reference, idempotency_key, amount=charge.cents)
        return True

    async def capture(self, reference: str, idempotency_key: str) -> None:
        await asyncio.sleep(0)
        provider_books().capture(reference, idempotency_key)

    async def void(self, reference: str, idempotency_key: str) -> None:
        await asyncio.sleep(0)
        provider_books().release(reference, idempotency_key)


class Payments(Service):
    name = "payments"
    call_ms_max = 5_000  # a request takes effect within this time or never
    keys_kept_ms = 24 * 3_600_000  # the provider remembers an idempotency key for this long

    def __init__(self, provider: FakeProvider) -> None:
        self.provider = provider
        super().__init__()

    async def prepare_charge(self, call: Call, charge: Charge) -> int | Refused:
        approved = await self.provider.authorize(charge, call.reference, call.idempotency_key)
        return charge.cents if approved else Refused("DECLINED")

    async def commit_charge(self, call: Call, charge: Charge, result: int) -> None:
        await self.provider.capture(call.reference, call.idempotency_key)

    @repeatable  # a second void does no harm, unlike a second refund
    async def rollback_charge(self, call: Call, result: int | None) -> None:
        await self.provider.void(call.reference, call.idempotency_key)
