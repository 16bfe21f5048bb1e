"""The service whose rounds the conformance suite runs."""

from __future__ import annotations

from typing import override

from pydantic import BaseModel

from raytx.actors.service import NotYet, Refused, Service, State
from raytx.application.participant import ServiceAudit

POISON = 7
LATER = 6
REFUSE = 5


class Take(BaseModel):
    quantity: int
    label: str = ""


class Taken(BaseModel):
    left: int


class Shelf(Service):
    """Writes and deletes keys, lists them, waits, refuses, and fails after a write."""

    name = "shelf"

    def prepare_take(self, state: State, request: Take) -> Taken | Refused | NotYet:
        state[f"held/{request.label}"] = state.get(f"held/{request.label}", 0) + 1
        if request.quantity == POISON:
            raise RuntimeError("poison")
        if request.quantity == LATER:
            return NotYet("later")
        if request.quantity == REFUSE:
            return Refused("NO", f"never {request.label}")
        return Taken(left=len(state))

    def commit_take(self, state: State, request: Take, result: Taken) -> None:
        self._release(state, request)
        state["sold"] = state.get("sold", 0) + request.quantity
        if state["sold"] > 9:
            raise RuntimeError("the shelf is empty")

    def rollback_take(self, state: State, request: Take, result: Taken) -> None:
        self._release(state, request)
        state["keys"] = list(state)

    def perform_tell(self, state: State, request: Take) -> Taken | Refused | NotYet:
        if request.quantity == REFUSE:
            return Refused("NOBODY")
        state.pop("sold", None)
        state[f"told/{request.label}"] = request.label
        return Taken(left=request.quantity)

    async def ask_slow(self, request: Take) -> int:
        return request.quantity

    def prepare_slow(self, state: State, request: Take, answer: int) -> Taken:
        state["answer"] = answer
        return Taken(left=answer)

    def commit_slow(self, state: State, request: Take, result: Taken) -> None: ...

    def rollback_slow(self, state: State, request: Take, result: Taken) -> None:
        state.pop("answer", None)

    @override
    def audit(self, state, rows, *, purged=False) -> ServiceAudit:
        return ServiceAudit(
            {"values": len(state), "rows": sum(1 for _ in rows), "purged": int(purged)},
            sorted(state),
        )

    @staticmethod
    def _release(state: State, request: Take) -> None:
        key = f"held/{request.label}"
        if state[key] == 1:
            del state[key]
        else:
            state[key] -= 1


SHELF = Shelf()
