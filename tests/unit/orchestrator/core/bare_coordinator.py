"""A coordinator without a log or services."""

from __future__ import annotations

from pydantic import BaseModel, StrictInt

from raytx.definitions.definition import Step, encode_plain
from raytx.definitions.saga import Saga
from raytx.orchestrator.core.coordinator import Coordinator
from raytx.orchestrator.core.effects import Effects, ReplyTo
from raytx.wire.messages import SubmitRequest

WAITER = ReplyTo("client", 1)


class Input(BaseModel):
    amount: StrictInt = 1


def saga(**more) -> Saga:
    more.setdefault(
        "steps", [Step(name="a", service="s", request=lambda ctx: {}, compensation="undo")]
    )
    return Saga(name="sample", input=Input, **more)


def core_of(definition: Saga | None = None, **more) -> Coordinator:
    definition = definition or saga()
    core = Coordinator(
        {(definition.name, definition.version): definition},
        open_max=more.pop("open_max", 10),
        **more,
    )
    core.take_partitions(dict.fromkeys(range(256), 1), [], 1_000)
    return core


def submit(core: Coordinator, **more) -> Effects:
    request = SubmitRequest(
        **(
            {"number": 1, "key": "k", "flow": "sample", "input": encode_plain({}), "duration_ms": 0}
            | more
        )
    )
    return core.submit([(WAITER, request)], 1_000)
