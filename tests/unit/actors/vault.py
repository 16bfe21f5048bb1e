"""A small service for the tests of handlers and stores."""

from pydantic import BaseModel

from raytx.actors.service import NotYet, Refused, Service, State


class Hold(BaseModel):
    amount: int


class Held(BaseModel):
    left: int


class Vault(Service):
    """Holds an amount at prepare and takes it at commit."""

    name = "vault"

    def prepare_hold(self, state: State, request: Hold) -> Held | Refused | NotYet:
        state["tried"] = state.get("tried", 0) + 1
        if request.amount == 13:
            raise RuntimeError("the card number is 4111111111111111")
        if request.amount == 0:
            return NotYet("later")
        free = state.get("balance", 100) - state.get("held", 0)
        if request.amount > free:
            return Refused("SHORT", f"{request.amount - free} short")
        state["held"] = state.get("held", 0) + request.amount
        return Held(left=free - request.amount)

    def commit_hold(self, state: State, request: Hold, result: Held) -> None:
        assert result.left >= 0
        state["held"] -= request.amount
        state["balance"] = state.get("balance", 100) - request.amount

    def rollback_hold(self, state: State, request: Hold, result: Held) -> None:
        assert result.left >= 0
        state["held"] -= request.amount

    def perform_tell(self, state: State, request: Hold) -> Held | Refused | NotYet:
        if request.amount < 0:
            return Refused("NOBODY", "nobody to tell")
        state["told"] = state.get("told", 0) + 1
        return Held(left=request.amount)

    async def ask_slow(self, request: Hold) -> int:
        return request.amount * 2

    def prepare_slow(self, state: State, request: Hold, answer: int) -> Held:
        assert answer == request.amount * 2
        state["answer"] = answer
        return Held(left=answer)

    def commit_slow(self, state: State, request: Hold, result: Held) -> None: ...

    def rollback_slow(self, state: State, request: Hold, result: Held) -> None: ...
