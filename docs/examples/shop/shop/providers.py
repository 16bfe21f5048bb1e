import os

import httpx2

from raytx import Call, NotSent, Refused, Service, repeatable

from .fake_provider import answer
from .messages import Payment, Purchase

# The provider's statuses for a lapsed authorization, a declined card, and nothing to undo.
LAPSED = 400
DECLINED = 402
NOT_FOUND = 404


class Provider(Service):
    call_ms_max = 10_000
    keys_kept_ms = 24 * 3_600_000

    def __init__(self) -> None:
        url = os.environ["PROVIDER_URL"]
        self.http = httpx2.AsyncClient(
            base_url=url,
            timeout=8,
            limits=httpx2.Limits(max_connections=256),
            transport=httpx2.MockTransport(answer) if url == "http://fake" else None,
        )
        super().__init__()

    async def post(self, call: Call, path: str, *allowed: int, **body: object) -> bool:
        """Return False if the response has an `allowed` status, and raise for any other error."""
        headers = {"Idempotency-Key": call.idempotency_key}
        try:
            response = await self.http.post(path, json=body, headers=headers)
        except (httpx2.ConnectError, httpx2.ConnectTimeout) as error:
            # This is true only because no handler makes a second request.
            raise NotSent from error
        if response.status_code in allowed:
            return False
        response.raise_for_status()
        return True


class Cards(Provider):
    name = "cards"

    async def prepare_hold(self, call: Call, card: str, cents: int) -> Payment | Refused:
        ok = await self.post(
            call, "/holds", DECLINED, reference=call.reference, card=card, cents=cents
        )
        return Payment(reference=call.reference, cents=cents) if ok else Refused("DECLINED")

    commit_hold = None  # a later flow captures the money

    @repeatable
    async def rollback_hold(self, call: Call, result: Payment | None) -> None:
        await self.post(call, "/voids", LAPSED, NOT_FOUND, reference=call.reference)

    async def perform_capture(self, call: Call, reference: str) -> Refused | None:
        ok = await self.post(call, "/captures", DECLINED, LAPSED, reference=reference)
        return None if ok else Refused("CAPTURE_DECLINED")

    @repeatable
    async def perform_void(self, call: Call, reference: str) -> None:
        await self.post(call, "/voids", LAPSED, NOT_FOUND, reference=reference)

    async def perform_refund(self, call: Call, refund: Payment) -> None:
        await self.post(call, "/refunds", reference=refund.reference, cents=refund.cents)


class Mail(Provider):
    name = "mail"

    async def perform_confirm(self, call: Call, purchase: Purchase) -> None:
        await self.post(call, "/mails", to=purchase.email, text=f"Thanks for order {purchase.id}")
