"""The work of a service grows linearly with the number of steps in a saga."""

from typing import override

import pytest
from pydantic import BaseModel

from raytx.actors.runtime.rounds.round_runner import RoundRunner
from raytx.actors.runtime.steps.ledger import Retention
from raytx.actors.runtime.steps.work import Work
from raytx.actors.runtime.stored_state.store import Store
from raytx.actors.service import Service, State
from raytx.storage.memory.journal import Journal
from raytx.storage.memory.service_tables import MemoryServiceTables
from raytx.values.codec import decode_plain, encode_plain
from raytx.wire.ids import make_id
from raytx.wire.messages import Command, Kind, Status

STEPS = 100


class Empty(BaseModel):
    pass


class Tally(Service):
    name = "tally"

    def prepare_add(self, state: State, request: Empty) -> Empty:
        state["prepared"] = state.get("prepared", 0) + 1
        return Empty()

    def commit_add(self, state: State, request: Empty, result: Empty) -> None: ...

    def rollback_add(self, state: State, request: Empty, result: Empty) -> None: ...


class CountingTables(MemoryServiceTables):
    rows_read = 0

    @override
    def ledger_rows(self, transactions):
        rows = super().ledger_rows(transactions)
        self.rows_read += len(rows)
        return rows


class Running:
    def __init__(self, journal):
        self.tables = CountingTables(journal)
        self.store = Store(self.tables)
        self.runner = RoundRunner("tally", Tally().bound, self.store)

    def send(self, kind, steps):
        """Send each step in a round of its own, as a saga with sequential steps does."""
        commands = [
            Command(
                make_id(1_000, 3, 1, 1),
                f"s{step}",
                kind,
                attempt=1,
                epoch=1,
                operation="add",
                request=encode_plain({}),
            )
            for step in steps
        ]
        return {
            self.runner.run([Work(one, "")], Retention(), 1)[0].reply.status for one in commands
        }


@pytest.mark.parametrize("finish", [Kind.COMMIT, Kind.ROLLBACK])
@pytest.mark.parametrize("restart_at", [0, STEPS // 2, STEPS])
def test_no_row_is_read_twice(finish, restart_at):
    journal = Journal("tally")
    Running(journal).send(Kind.PREPARE, range(restart_at))
    service = Running(journal)
    service.send(Kind.PREPARE, range(restart_at, STEPS))
    assert service.send(finish, reversed(range(STEPS))) == {Status.ACK}
    assert service.tables.rows_read <= max(restart_at, 1)


def test_a_finished_step_is_not_mistaken_for_a_new_one():
    service = Running(Journal("tally"))
    service.send(Kind.PREPARE, range(3))
    service.send(Kind.ROLLBACK, range(5))
    assert service.send(Kind.PREPARE, range(5)) == {Status.NO}
    assert decode_plain(service.store.value("prepared")) == 3
