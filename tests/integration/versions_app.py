"""Three releases of an app: with version 1 of a saga, with both versions, and with version 2.

Every step waits until a file exists, so a test can hold it open.
"""

from __future__ import annotations

import asyncio
from pathlib import Path

from pydantic import BaseModel

from raytx import App, Context, Saga, Step
from raytx.actors.service import Service, State

# Poll, because no event signals that a file has appeared.
POLL_S = 0.02


class First(BaseModel):
    gate: str


class Second(First):
    colour: str


class Request(BaseModel):
    gate: str
    what: str


class Done(BaseModel):
    what: str


class Press(Service):
    """Prints the requested item once the gate is open."""

    name = "press"

    async def ask_print(self, request: Request) -> str:
        while not Path(request.gate).exists():  # noqa: ASYNC240 - it is a test
            await asyncio.sleep(POLL_S)
        return "open"

    def prepare_print(self, state: State, request: Request, answer: str) -> Done:
        state[f"held/{request.what}"] = answer
        return Done(what=request.what)

    def commit_print(self, state: State, request: Request, result: Done) -> None:
        state[f"printed/{result.what}"] = 1

    def rollback_print(self, state: State, request: Request, result: Done) -> None:
        del state[f"held/{request.what}"]


def _step(name: str, what: str, *after: str) -> Step:
    def request(context: Context) -> Request:
        return Request(
            gate=context.input.gate, what=what.format(getattr(context.input, "colour", ""))
        )

    return Step(
        name=name,
        service="press",
        operation="print",
        request=request,
        compensation="pulp",
        after=after,
    )


first = Saga(
    name="book", version=1, input=First, deadline_ms=600_000, steps=[_step("text", "plain text")]
)
second = Saga(
    name="book",
    version=2,
    input=Second,
    deadline_ms=600_000,
    steps=[_step("text", "{} text"), _step("cover", "{} cover", "text")],
)
old = App([Press()], [first])
both = App([Press()], [second, first])
new = App([Press()], [second])
