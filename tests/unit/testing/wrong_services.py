"""Services with one mistake each, and a correct one, for tests of the contract check."""

from __future__ import annotations

import itertools
import random
import time
from datetime import UTC, datetime
from decimal import Decimal
from typing import Any
from uuid import uuid4

from pydantic import BaseModel, field_validator

from raytx.actors.service import NotYet, Refused, Service, State

STOCK = 10


class Take(BaseModel):
    quantity: int
    notes: list[str] = []


class Hold(BaseModel):
    account: str
    amount: int


class Taken(BaseModel):
    left: int = 0


class Shelf(Service):
    """A correct service: prepare holds a share, and commit and rollback touch only that share."""

    name = "shelf"

    def prepare_take(self, state: State, request: Take) -> Taken | Refused | NotYet:
        if request.quantity < 0:
            return NotYet("not counted yet")
        if request.quantity > self._free(state):
            return Refused("SHORT")
        state["held"] = state.get("held", 0) + request.quantity
        return Taken()

    def commit_take(self, state: State, request: Take, result: Taken) -> None:
        self._release(state, request)
        state["sold"] = state.get("sold", 0) + request.quantity

    def rollback_take(self, state: State, request: Take, result: Taken) -> None:
        self._release(state, request)

    @staticmethod
    def _free(state: State) -> int:
        return STOCK - state.get("held", 0) - state.get("sold", 0)

    @staticmethod
    def _release(state: State, request: Take) -> None:
        held = state["held"] - request.quantity
        if held:
            state["held"] = held
        else:
            del state["held"]


class RestoresASnapshot(Shelf):
    """Its rollback restores the state from before its prepare, losing others' later changes."""

    def prepare_take(self, state: State, request: Take) -> Taken | Refused | NotYet:
        found = state.get("held", 0)
        voted = super().prepare_take(state, request)
        if isinstance(voted, Taken):
            state[f"before/{request.quantity}"] = found
        return voted

    def commit_take(self, state: State, request: Take, result: Taken) -> None:
        super().commit_take(state, request, result)
        state.pop(f"before/{request.quantity}", None)

    def rollback_take(self, state: State, request: Take, result: Taken) -> None:
        state["held"] = state.pop(f"before/{request.quantity}", 0)
        if not state["held"]:
            del state["held"]


class NeedsThree(Shelf):
    """Its rollback is wrong only while two other transactions have holds."""

    def prepare_take(self, state: State, request: Take) -> Taken | Refused | NotYet:
        voted = super().prepare_take(state, request)
        if isinstance(voted, Taken):
            state["open"] = state.get("open", 0) + 1
        return voted

    def commit_take(self, state: State, request: Take, result: Taken) -> None:
        super().commit_take(state, request, result)
        self._close(state)

    def rollback_take(self, state: State, request: Take, result: Taken) -> None:
        super().rollback_take(state, request, result)
        if state["open"] > 2:
            state["crowded"] = True
        self._close(state)

    @staticmethod
    def _close(state: State) -> None:
        state["open"] -= 1
        if not state["open"]:
            del state["open"]


class CommitsAnAbsoluteValue(Shelf):
    """Its commit writes the amount that was left at the time of its prepare."""

    def prepare_take(self, state: State, request: Take) -> Taken | Refused | NotYet:
        if request.quantity > state.get("free", STOCK):
            return Refused("SHORT")
        state["free"] = state.get("free", STOCK) - request.quantity
        state[f"then/{request.quantity}"] = state["free"]
        return Taken()

    def commit_take(self, state: State, request: Take, result: Taken) -> None:
        state["free"] = state.pop(f"then/{request.quantity}", 0)

    def rollback_take(self, state: State, request: Take, result: Taken) -> None:
        state["free"] += request.quantity
        state.pop(f"then/{request.quantity}", None)
        if state["free"] == STOCK:
            del state["free"]


class ForgetsToRelease(Shelf):
    """Its rollback does not release the hold."""

    def rollback_take(self, state: State, request: Take, result: Taken) -> None:
        state["rollbacks"] = state.get("rollbacks", 0) + 1


class LeaksOnRefusal(Shelf):
    """Records the hold on the instance before it knows whether the hold is possible."""

    def __init__(self) -> None:
        super().__init__()
        self.open: dict[int, int] = {}

    def prepare_take(self, state: State, request: Take) -> Taken | Refused | NotYet:
        self.open[request.quantity] = 1
        return super().prepare_take(state, request)


class CountsOnTheClass(Shelf):
    """Numbers its operations with a class-level counter, which a restart resets."""

    numbers = itertools.count(1)

    def prepare_take(self, state: State, request: Take) -> Taken | Refused | NotYet:
        voted = super().prepare_take(state, request)
        return Taken(left=next(self.numbers)) if isinstance(voted, Taken) else voted


class AsksTheClock(Shelf):
    """Its result depends on the current second, so two consecutive runs agree."""

    def prepare_take(self, state: State, request: Take) -> Taken | Refused | NotYet:
        voted = super().prepare_take(state, request)
        return Taken(left=int(time.time())) if isinstance(voted, Taken) else voted


class AsksTheCalendar(Shelf):
    """Its commit writes the current date into the state."""

    def commit_take(self, state: State, request: Take, result: Taken) -> None:
        super().commit_take(state, request, result)
        state["day"] = datetime.now(UTC).date().isoformat()


class DrawsLots(Shelf):
    """Its vote is random."""

    def prepare_take(self, state: State, request: Take) -> Taken | Refused | NotYet:
        voted = super().prepare_take(state, request)
        return Taken(left=random.randint(1, 1 << 40)) if isinstance(voted, Taken) else voted


class MakesUpIds(Shelf):
    """Writes an id that would be different in a replay."""

    def prepare_take(self, state: State, request: Take) -> Taken | Refused | NotYet:
        voted = super().prepare_take(state, request)
        return Taken(left=uuid4().int % (1 << 60)) if isinstance(voted, Taken) else voted


class WritesAnAddress(Shelf):
    """Writes the memory address of its request."""

    def prepare_take(self, state: State, request: Take) -> Taken | Refused | NotYet:
        state[f"at/{request.quantity}"] = [id(request), next(self.numbers)]
        return super().prepare_take(state, request)

    def rollback_take(self, state: State, request: Take, result: Taken) -> None:
        super().rollback_take(state, request, result)
        state.pop(f"at/{request.quantity}", None)

    numbers = itertools.count()


class LoosensAnAccount(Service):
    """Its rollback is wrong only for two requests on one account, which only later samples have."""

    name = "bank"

    def prepare_hold(self, state: State, request: Hold) -> Taken:
        state[request.account] = [*state.get(request.account, []), request.amount]
        return Taken()

    def commit_hold(self, state: State, request: Hold, result: Taken) -> None: ...

    def rollback_hold(self, state: State, request: Hold, result: Taken) -> None:
        del state[request.account]


class CommitMayFail(Shelf):
    """Its commit checks the stock again, which others may have taken by then."""

    def prepare_take(self, state: State, request: Take) -> Taken | Refused | NotYet:
        return Taken() if request.quantity <= STOCK - state.get("sold", 0) else Refused("SHORT")

    def commit_take(self, state: State, request: Take, result: Taken) -> None:
        state["sold"] = state.get("sold", 0) + request.quantity
        if state["sold"] > STOCK:
            raise RuntimeError("sold out")

    def rollback_take(self, state: State, request: Take, result: Taken) -> None: ...


class ChangesItsRequest(Shelf):
    """Modifies the request that it receives."""

    def prepare_take(self, state: State, request: Take) -> Taken | Refused | NotYet:
        request.notes.append("seen")
        return super().prepare_take(state, request)


class Raises(Shelf):
    """Refuses by raising an exception, so it is retried until the deadline."""

    def prepare_take(self, state: State, request: Take) -> Taken | Refused | NotYet:
        if request.quantity > self._free(state):
            raise LookupError("not enough")
        return super().prepare_take(state, request)


class RefusesAll(Shelf):
    """Refuses every request, so that nothing can be checked."""

    def prepare_take(self, state: State, request: Take) -> Taken | Refused | NotYet:
        return Refused("NEVER")


class Loose(BaseModel):
    pair: Any
    _note: str = ""


class KeepsAValue(Service):
    """A correct service whose result holds a type that plain data would not preserve."""

    name = "loose"

    def __init__(self, value: Any = (1, 2)) -> None:
        super().__init__()
        self.value = value

    def prepare_take(self, state: State, request: Take) -> Loose:
        return Loose(pair=self.value)

    def commit_take(self, state: State, request: Take, result: Loose) -> None: ...

    def rollback_take(self, state: State, request: Take, result: Loose) -> None: ...


class LosesANote(KeepsAValue):
    """Its result has a private attribute, which is not stored."""

    def prepare_take(self, state: State, request: Take) -> Loose:
        result = super().prepare_take(state, request)
        result._note = "fragile"
        return result


class Priced(BaseModel):
    price: Decimal

    @field_validator("price")
    @classmethod
    def _with_tax(cls, price: Decimal) -> Decimal:
        return price * Decimal("1.19")


class CannotReadItsVote(Service):
    """Decoding its vote adds the tax again, so commit and rollback would get a different price."""

    name = "priced"

    def prepare_take(self, state: State, request: Take) -> Priced:
        return Priced(price=Decimal(1))

    def commit_take(self, state: State, request: Take, result: Priced) -> None: ...

    def rollback_take(self, state: State, request: Take, result: Priced) -> None: ...


class Courier(Shelf):
    """A correct service with an asynchronous handler and a step after the commit."""

    name = "courier"

    async def ask_take(self, request: Take) -> int:
        return request.quantity

    def prepare_take(self, state: State, request: Take, answer: int) -> Taken | Refused | NotYet:
        return super().prepare_take(state, request)

    def perform_tell(self, state: State, request: Take) -> Taken:
        state["told"] = [*state.get("told", []), request.quantity]
        return Taken(left=request.quantity)

    def query_told(self, state: State, request: Take) -> Taken:
        return Taken(left=state.get("told", []).count(request.quantity))


class WrongQueries(Shelf):
    """Each of its queries has a different mistake."""

    def __init__(self) -> None:
        super().__init__()
        self.known: dict[int, int] = {}

    def query_counts(self, state: State, request: Take) -> Taken:
        state["asked"] = state.get("asked", 0) + 1
        return Taken(left=self._free(state))

    def query_recalls(self, state: State, request: Take) -> Taken:
        return Taken(left=self.known.setdefault(request.quantity, self._free(state)))

    def query_dates(self, state: State, request: Take) -> Taken:
        return Taken(left=int(time.time()))

    def query_fails(self, state: State, request: Take) -> Taken:
        return Taken(left=state["nothing"])


class AsksForMore(Shelf):
    """Its query needs a field that no operation has."""

    def query_shelf(self, state: State, request: Hold) -> Taken:
        return Taken(left=state["nothing"])


class RemembersWhoAsked(Courier):
    """Its asynchronous handler stores data on the service instance."""

    def __init__(self) -> None:
        super().__init__()
        self.asked: list[int] = []

    async def ask_take(self, request: Take) -> int:
        self.asked.append(request.quantity)
        return request.quantity
