"""One unit of stock, and two prepares whose `ask_x` run at the same time."""

from __future__ import annotations

from collections.abc import Callable

from pydantic import BaseModel

from raytx.actors.runtime.rounds.round_runner import RoundRunner
from raytx.actors.runtime.steps.ledger import Retention, RowState
from raytx.actors.runtime.steps.work import Work
from raytx.actors.runtime.stored_state.store import Store, row_of
from raytx.actors.service import Refused, Service, State
from raytx.definitions.definition import encode_plain
from raytx.storage.memory.journal import Journal
from raytx.storage.memory.service_tables import MemoryServiceTables
from raytx.wire.ids import make_id
from raytx.wire.messages import Command, Kind, Status


class Take(BaseModel):
    """One unit."""


class Taken(BaseModel):
    """The remaining stock."""

    left: int


class Seats(Service):
    """Has one seat, and calls `ask_x` before it gives the seat away."""

    name = "seats"

    async def ask_take(self, request: Take) -> bool:
        return True

    def prepare_take(self, state: State, request: Take, answer: bool) -> Taken | Refused:
        left = state.get("left", 1)
        if not left:
            return Refused("GONE", "no seat is left")
        state["left"] = left - 1
        return Taken(left=left - 1)

    def commit_take(self, state: State, request: Take, result: Taken) -> None: ...

    def rollback_take(self, state: State, request: Take, result: Taken) -> None:
        state["left"] += 1


def test_the_handler_sees_the_state_as_it_is_after_the_external_call(
    occurred: Callable[..., None],
) -> None:
    store = Store(MemoryServiceTables(Journal("seats")))
    runner = RoundRunner("seats", Seats().bound, store)
    both = [
        Command(
            make_id(5, 3, 1, n),
            "seat",
            Kind.PREPARE,
            attempt=1,
            epoch=1,
            operation="take",
            request=encode_plain({}),
        )
        for n in (1, 2)
    ]
    waiting = runner.run([Work(command, "peer") for command in both], Retention(), 10)
    # Both prepares are waiting, and both saw the seat as free.
    assert [outcome.reply for outcome in waiting] == [None, None]
    outcomes = [
        runner.run([Work(command, "peer", True)], Retention(), 20)[0].reply for command in both
    ]
    assert [(reply.status, reply.code) for reply in outcomes] == [
        (Status.YES, ""),
        (Status.NO, "GONE"),
    ]
    assert sorted(row_of(row).state for row in store.tables.contents.rows()) == [
        RowState.PREPARED,
        RowState.REFUSED,
    ]
    occurred("race_for_last_unit")
