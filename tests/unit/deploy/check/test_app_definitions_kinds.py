"""Stored definitions keep the words with which releases have described their handlers."""

from pydantic import BaseModel

from raytx import App, Call, Flow, Service, Subflow, Tx
from raytx.deploy.check.app_definitions import handler_kind


class Room(BaseModel): ...


class Holds(Service):
    name = "holds"
    commit_hold = None

    async def prepare_hold(self, call: Call, cents: int) -> None: ...
    async def rollback_hold(self, call: Call, cents: int, result: None) -> None: ...


@Flow.define(services=[])
async def reserve(tx: Tx, room: Room) -> None: ...


def test_only_a_provider_that_says_so_has_no_commit():
    app = App([Holds(), Subflow(do=reserve, undo=None)], [reserve])
    assert handler_kind(app, "holds", "hold") == "async def without commit"
    assert handler_kind(app, "reserve", "reserve") == "async def"
