"""An app that hangs once, in a service's handler or in a shard's request builder."""

from __future__ import annotations

import time
from pathlib import Path

from pydantic import BaseModel

from raytx import App, Saga, Step
from raytx.actors.service import Service, State
from raytx.definitions.definition import Context


class Input(BaseModel):
    where: str
    # Path of a file that does not exist yet
    once: str


class Request(BaseModel):
    once: str


def stick(once: str) -> None:
    """Hang forever on the first call."""
    if once and not Path(once).exists():
        Path(once).touch()
        time.sleep(3_600)


class Drawer(Service):
    """Stores nothing."""

    name = "drawer"

    def prepare_put(self, state: State, request: Request) -> Request:
        stick(request.once)
        state["puts"] = state.get("puts", 0) + 1
        return request

    def commit_put(self, state: State, request: Request, result: Request) -> None: ...

    def rollback_put(self, state: State, request: Request, result: Request) -> None: ...


def build(context: Context) -> Request:
    if context.input.where == "builder":
        stick(context.input.once)
        return Request(once="")
    return Request(once=context.input.once)


put = Saga(
    name="put",
    input=Input,
    steps=[Step(name="put", service="drawer", request=build, compensation="take out")],
)
app = App([Drawer()], [put])
