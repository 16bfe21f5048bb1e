"""An app whose data is full of secrets, and whose services write them wherever user code can.

Every secret contains the text of the environment variable RAYTX_CANARY, so that a search finds it
anywhere.
"""

from __future__ import annotations

import json
import os
import sys
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any, override

from loguru import logger
from opentelemetry.sdk.trace import ReadableSpan, TracerProvider
from opentelemetry.sdk.trace.export import SimpleSpanProcessor, SpanExporter, SpanExportResult
from pydantic import BaseModel, SecretStr

from raytx import App, Context, Saga, Step
from raytx.actors.service import Refused, Service, State

WORD = os.environ.get("RAYTX_CANARY", "unset")
# Makes a service leak a secret on purpose, which the search must find.
LEAK = os.environ.get("RAYTX_CANARY_LEAK", "")

# A secret in a field of type SecretStr.
TYPED = f"{WORD}typed"
# A secret under a key whose name marks it as secret.
NAMED = f"{WORD}named"
# A secret that looks like a token and may appear in any field.
TOKEN = f"tok_{WORD}token"
BEARER = f"{WORD}bearer"
ASSIGNED = f"{WORD}assigned"
CARD = "4929 7182 6350 4414"
# A control string that is not secret. If the search misses it, the search covers the wrong places.
PLAIN = f"{WORD}plain"
SECRETS: Mapping[str, str] = {
    "SecretStr": TYPED,
    "secret key": NAMED,
    "token": TOKEN,
    "bearer": BEARER,
    "assigned": ASSIGNED,
    "card": CARD,
    "card without spaces": CARD.replace(" ", ""),
}


class Payment(BaseModel):
    """An input with secrets in marked fields and in free text."""

    number: int
    memo: str = PLAIN
    pin: SecretStr = SecretStr(TYPED)
    password: str = NAMED
    card_token: str = TOKEN
    note: str = f"Authorization: Bearer {BEARER} password={ASSIGNED} card {CARD} or {TOKEN}"
    nested: dict[str, list[dict[str, str]]] = {"a": [{"api_key": NAMED, "b": TOKEN}]}


class Shown(BaseModel):
    """A result with secrets in it."""

    memo: str
    pin: SecretStr
    number: int = 0
    client_secret: str = NAMED
    reference: str = f"charged to {TOKEN}"


class Amount(BaseModel):
    """Parsed from invalid data, so that pydantic writes an error with the data in it."""

    amount: int


class Vault(Service):
    """Accepts most payments, refuses some, and fails on the first attempt for others."""

    name = "vault"
    failed: set[int] = set()

    def prepare_charge(self, state: State, request: Payment) -> Shown | Refused:
        """Charge the card, and write secrets to the log and to errors."""
        logger.warning(
            f"charging {request!r} with {request.card_token}, password={request.password}"
        )
        if LEAK:
            sys.stderr.write(f"{request.pin.get_secret_value()}\n")
        if request.number % 5 == 1:
            return Refused("DECLINED", f"the card {CARD} of {request.card_token} was declined")
        if request.number % 5 == 2 and request.number not in self.failed:
            self.failed.add(request.number)
            raise RuntimeError(
                f"no answer for {request.card_token}, Authorization: Bearer {BEARER}"
            )
        if request.number % 5 == 3 and request.number not in self.failed:
            self.failed.add(request.number)
            Amount.model_validate({"amount": request.pin.get_secret_value()})
        state[f"charge/{request.number}"] = {"pin": request.pin, "card_token": request.card_token}
        return Shown(memo=request.memo, pin=request.pin)

    def commit_charge(self, state: State, request: Payment, result: Shown) -> None:
        """Keep the payment."""

    def rollback_charge(self, state: State, request: Payment, result: Shown) -> None:
        """Refund the payment."""
        del state[f"charge/{request.number}"]


class Post(Service):
    """Notifies the customer; some notices fail, so that the transaction is parked."""

    name = "post"

    def prepare_pack(self, state: State, request: Payment) -> Shown | Refused:
        """Refuse some parcels, so that their payments are refunded."""
        if request.number % 7 == 4:
            return Refused("NO_BOX", f"no box for {request.card_token}")
        return Shown(memo=request.memo, pin=request.pin)

    def commit_pack(self, state: State, request: Payment, result: Shown) -> None:
        """Send the parcel."""

    def rollback_pack(self, state: State, request: Payment, result: Shown) -> None:
        """Unpack the parcel."""

    def perform_tell(self, state: State, request: Shown) -> Shown | Refused:
        """Notify the customer, or fail."""
        if request.number % 11 == 0:
            return Refused("UNDELIVERABLE", f"nobody at {TOKEN}")
        return request


class ToFile(SpanExporter):
    """Writes every span without redaction, one per line."""

    def __init__(self, path: Path) -> None:
        self._path = path

    @override
    def export(self, spans: Sequence[ReadableSpan]) -> SpanExportResult:
        """Append the spans to the file."""
        with self._path.open("a") as file:
            file.writelines(json.dumps(json.loads(span.to_json())) + "\n" for span in spans)
        return SpanExportResult.SUCCESS


def tracing(role: str, data_dir: Path) -> TracerProvider:
    """Return a tracer provider for one actor; see the setting `tracing`."""
    provider = TracerProvider()
    provider.add_span_processor(
        SimpleSpanProcessor(ToFile(data_dir / f"spans-{role}-{os.getpid()}.jsonl"))
    )
    return provider


def _told(context: Context) -> dict[str, Any]:
    charged = context.results["charge"]
    return {"memo": charged["memo"], "pin": charged["pin"], "number": context.input.number}


pay = Saga(
    name="pay",
    input=Payment,
    deadline_ms=60_000,
    example=lambda number: {"number": number},
    business_key=lambda data: f"payment {data.number}",
    steps=[
        Step(
            name="charge",
            service="vault",
            request=lambda context: context.input,
            compensation="refund",
        ),
        Step(
            name="pack",
            service="post",
            request=lambda context: context.input,
            compensation="unpack",
            after=("charge",),
        ),
        Step(name="tell", service="post", request=_told, after_commit=True, after=("charge",)),
    ],
)
app = App([Vault(), Post()], [pay])
