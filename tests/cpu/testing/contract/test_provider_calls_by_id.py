"""The contract check of a provider that releases only by its own id."""

import pytest
from pydantic import BaseModel

from raytx import App, Call, Flow, Refused, Service, Tx
from raytx.hazards.rules import hazard_in
from raytx.testing import check_app, provider_books


class Stay(BaseModel):
    guest: str


def named_by_key(key):
    provider_books().hold(key, key)
    return key


def numbered(key):
    books = provider_books()
    answers = books.state.setdefault("answers", {})
    if key not in answers:
        answers[key] = f"room-{len(books.holds)}"
        books.hold(answers[key], key)
    return answers[key]


def with_put(key):
    return named_by_key(f"/rooms/{key}")


def refusing_repeats(key):
    is_repeat = key in provider_books().state.get("answers", {})
    return Refused("DUPLICATE") if is_repeat else numbered(key)


class Hotel(Service):
    name = "hotel"
    call_ms_max = 2_000
    commit_room = None

    def __init__(self, hold):
        self.hold = hold
        super().__init__()

    async def prepare_room(self, call: Call, guest: str) -> str | Refused:
        return self.hold(call.reference)

    async def rollback_room(self, call: Call, result: str) -> None:
        provider_books().release(result.strip(), call.idempotency_key)


class ByHand(Hotel):
    async def rollback_room(self, call: Call, guest: str, result: str | None) -> None:
        room = result or await self.prepare_room(call, guest)
        provider_books().release(room, call.idempotency_key)


class ByHandWithLastingKeys(ByHand):
    keys_kept_ms = float("inf")


class SearchingFirst(Hotel):
    async def rollback_room(self, call: Call, guest: str, result: str | None) -> None:
        provider_books().release(call.reference, call.idempotency_key)
        provider_books().release(await self.prepare_room(call, guest))


@pytest.mark.parametrize(
    ("kind", "hold", "hazards"),
    [
        (Hotel, named_by_key, []),
        (Hotel, numbered, []),
        (Hotel, refusing_repeats, ["swallowed_error"]),
        (ByHand, named_by_key, ["unreleased_hold"]),
        (ByHand, numbered, ["unreleased_hold"]),
        (ByHand, with_put, []),
        (ByHandWithLastingKeys, numbered, []),
        (SearchingFirst, named_by_key, []),
    ],
)
def test_a_rollback_must_not_depend_on_a_key_that_expires(kind, hold, hazards):
    hotel = kind(hold)

    @Flow.define(services=[hotel], example=lambda n: Stay(guest=f"guest-{n}"))
    async def book(tx: Tx, stay: Stay) -> None:
        await tx.step(hotel.prepare_room, stay.guest)

    reports = check_app(App(flows=[book]), examples=2, cases=0)
    assert [hazard_in(text) for report in reports for text in report.warnings] == hazards
