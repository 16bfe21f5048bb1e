"""An app whose compensations fail until a file exists, so that steps are parked."""

from __future__ import annotations

from pathlib import Path

from pydantic import BaseModel

from raytx import App, RetryPolicy, Saga, Step
from raytx.actors.service import Refused, Service, State


class Input(BaseModel):
    # Path of a file: once it exists, compensations succeed
    fixed: str
    refuse: bool = True


IMPATIENT = RetryPolicy(attempt_timeout_ms=500, backoff_ms=20, backoff_ms_max=200, attempts_max=2)


class Vault(Service):
    """A service whose rollback fails until the file exists."""

    name = "vault"

    def prepare_keep(self, state: State, request: Input) -> Input:
        state["held"] = state.get("held", 0) + 1
        return request

    def commit_keep(self, state: State, request: Input, result: Input) -> None:
        state["held"] -= 1

    def rollback_keep(self, state: State, request: Input, result: Input) -> None:
        if not Path(request.fixed).exists():
            raise RuntimeError("the door is stuck")
        state["held"] -= 1


class Gate(Service):
    """Refuses any request that asks to be refused."""

    name = "gate"

    def prepare_enter(self, state: State, request: Input) -> Input | Refused:
        return Refused("CLOSED", "nobody enters") if request.refuse else request

    def commit_enter(self, state: State, request: Input, result: Input) -> None: ...

    def rollback_enter(self, state: State, request: Input, result: Input) -> None: ...


def _kept(name: str) -> Step:
    return Step(
        name=name,
        service="vault",
        operation="keep",
        request=lambda context: context.input,
        compensation="give back",
        finish_retry=IMPATIENT,
    )


visit = Saga(
    name="visit",
    input=Input,
    steps=[
        _kept("coat"),
        _kept("bag"),
        Step(
            name="enter",
            service="gate",
            request=lambda context: context.input,
            after=("coat", "bag"),
            compensation="leave",
        ),
    ],
)
app = App([Vault(), Gate()], [visit])
