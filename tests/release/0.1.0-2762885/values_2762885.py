"""Values whose encoding has changed since commit 2762885.

`values.json` has what that commit made of them.
"""

from contextlib import suppress
from datetime import datetime, timedelta, timezone
from decimal import Decimal
from typing import Annotated, Any

from pydantic import AfterValidator, Base64Bytes, BaseModel, BeforeValidator, Field, PlainSerializer

from raytx import DefiniteError, Event, Flow
from raytx.values.plain import encode_plain
from raytx.wire.ids import fingerprint_of
from release.folders import FOLDERS

STORED = FOLDERS["2762885"] / "values.json"


class Payment(BaseModel):
    amount: Annotated[
        int,
        BeforeValidator(lambda euros: round(euros * 100)),
        PlainSerializer(lambda cents: cents / 100),
    ]
    content: Base64Bytes = b""


class Charge(BaseModel):
    amount: int


class Refund(BaseModel):
    amount: int


class Gift(Charge):
    text: str


class Entry(BaseModel):
    what: Charge | Refund


class Change(BaseModel):
    street: str | None = Field(None, alias="Street")
    phone: str | None = None


class Note(BaseModel):
    tags: set[str] = set()
    details: dict[str, Any] = {}


class Taxed(BaseModel):
    price: Annotated[int, AfterValidator(lambda net: net + 19)]


EAST = timezone(timedelta(hours=2))
VALUES = {
    "serializer": Payment(amount=12.5),
    "union": Entry(what=Refund(amount=5)),
    "subclass": Entry(what=Gift(amount=5, text="love")),
    "unset": Change(Street="Quay"),
    "typed set": Note(tags=set("abcdefgh"), details={"price": Decimal("1.50")}),
    "untyped": Note(
        details={
            "at": datetime(2027, 1, 2, tzinfo=EAST),
            "sizes": {8, 0},
            "pair": (1, 2),
            "line": Charge(amount=1),
        }
    ),
}


async def idle(tx: Any, data: Any) -> None: ...


def flow_of(model: type[BaseModel], run: Any = idle, **more: Any) -> Flow:
    return Flow(name="order", input=model, run=run, **({"services": []} | more))


def stored_forms(value: BaseModel) -> dict[str, str]:
    """The payloads and fingerprints of a value, at the borders where the release accepted it."""
    request = encode_plain(value)
    found = {"request": request, "request_fingerprint": fingerprint_of("take", request)}
    with suppress(DefiniteError):
        found["input"] = flow_of(type(value)).encode_input(value)
        found["input_fingerprint"] = fingerprint_of("order", found["input"])
    with suppress(DefiniteError):
        found["event"] = Event("sent", type(value)).encode(value)
    return {name: payload.hex() for name, payload in found.items()}
