"""The app of a hotel: rooms described with every type that a service's state can hold, and cards that a bank checks.

Its steps and models must stay as they are: data directories in `format_2` were made with it, and every later version runs it.
"""

from __future__ import annotations

import asyncio
from collections.abc import Iterable, Mapping
from datetime import date, datetime, time, timedelta, timezone
from decimal import Decimal
from enum import Enum
from typing import Any
from uuid import UUID

from pydantic import BaseModel, SecretStr

from raytx import App, LedgerRow, Refused, Saga, Service, ServiceAudit, State, Step


class View(Enum):
    SEA = "sea"
    YARD = "yard"


class Room(BaseModel):
    number: str


class Stay(BaseModel):
    guest: str
    room: str


class Held(BaseModel):
    approval: str


def describe_room(number: str) -> dict[str, Any]:
    """One value of each type that msgpack has none for."""
    return {
        "price": Decimal("120.50"),
        "opened": date(2021, 5, 1),
        "breakfast": time(7, 30),
        "stay_max": timedelta(days=14),
        "cleaned": datetime(2026, 3, 1, 9, 30, tzinfo=timezone(timedelta(hours=2))),
        "id": UUID(int=int(number)),
        "lock": 2**80 + int(number),
        "door_code": bytearray(b"\x01\xff"),
        "beds": ("double", "single"),
        "extras": {"bath", "balcony"},
        "doors": frozenset({1, 2}),
        "view": View.SEA,
        "safe": SecretStr("4711"),
        "price_from": {date(2026, 7, 1): Decimal("150.00")},
    }


class Rooms(Service):
    """Books a room once the guest's bank has approved.

    Args:
        bank_answers: whether the bank does; a call that waits for it is under way when the deployment is killed.
    """

    name = "rooms"
    keys_kept_ms = timedelta.max

    def __init__(self, *, bank_answers: bool) -> None:
        super().__init__()
        self._bank_answers = bank_answers

    def prepare_furnish(self, state: State, request: Room) -> Room:
        return request

    def commit_furnish(self, state: State, request: Room, result: Room) -> None:
        state[request.number] = describe_room(request.number)

    def rollback_furnish(self, state: State, request: Room, result: Room) -> None: ...

    async def ask_book(self, request: Stay) -> str:
        if not self._bank_answers:
            await asyncio.Event().wait()
        return f"approved for {request.guest}"

    def prepare_book(self, state: State, request: Stay, answer: str) -> Held | Refused:
        if request.room not in state:
            return Refused("NO_SUCH_ROOM", f"there is no room {request.room}")
        state["approvals"] = [*state.get("approvals", []), answer]
        return Held(approval=answer)

    def commit_book(self, state: State, request: Stay, result: Held) -> None: ...

    def rollback_book(self, state: State, request: Stay, result: Held) -> None:
        state["approvals"] = [one for one in state["approvals"] if one != result.approval]
        state["returned"] = [*state.get("returned", []), result.approval]

    def audit(
        self, state: Mapping[str, Any], rows: Iterable[LedgerRow], *, purged: bool = False
    ) -> ServiceAudit:
        rooms = {key: value for key, value in state.items() if isinstance(value, dict)}
        wrong = [
            f"{name} of room {number} is {room[name]!r}, not {right!r}"
            for number, room in rooms.items()
            for name, right in describe_room(number).items()
            if type(room[name]) is not type(right) or room[name] != right
        ]
        approvals = {name: len(state.get(name, [])) for name in ("approvals", "returned")}
        return ServiceAudit({"rooms": len(rooms), **approvals}, wrong)


furnish = Saga(
    name="furnish",
    input=Room,
    steps=[
        Step(
            name="furnish",
            service="rooms",
            request=lambda context: context.input,
            compensation="nothing was furnished",
        )
    ],
)
book = Saga(
    name="book",
    input=Stay,
    steps=[
        Step(
            name="book",
            service="rooms",
            request=lambda context: context.input,
            compensation="return the approval",
        )
    ],
)

app = App(services=[Rooms(bank_answers=True)], flows=[furnish, book])
app_of_silent_bank = App(services=[Rooms(bank_answers=False)], flows=[furnish, book])
