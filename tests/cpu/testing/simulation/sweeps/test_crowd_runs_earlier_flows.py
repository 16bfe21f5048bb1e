"""`raytx test` reaches a flow that needs an earlier order, whichever side of a timer it is on."""

import json
import sys
from datetime import timedelta

import pytest
from pydantic import BaseModel
from typer.testing import CliRunner

from raytx import App, Flow, Refused, SerializableService, State, Tx
from raytx.cli.main import cli


class Ticket(BaseModel):
    number: int


class Tickets(SerializableService):
    name = "tickets"

    def transact_move(self, state: State, move: tuple[int, str, str]) -> Refused | None:
        number, before, after = move
        if state.get(str(number), "") != before:
            return Refused("WRONG_STATUS")
        state[str(number)] = after
        return None


def shop(needed_status, *invariants):
    define = Flow.define(services=[Tickets()], example=lambda n: Ticket(number=n))

    @define
    async def book(tx: Tx, ticket: Ticket) -> None:
        await tx.step("tickets.move", (ticket.number, "", "BOOKED"))
        tx.start("lapse", ticket, key=f"lapse/{tx.transaction}", at=tx.now + timedelta(days=6))

    @define
    async def use(tx: Tx, ticket: Ticket) -> None:
        await tx.step("tickets.move", (ticket.number, needed_status, "USED"))

    @define
    async def lapse(tx: Tx, ticket: Ticket) -> None:
        await tx.step("tickets.move", (ticket.number, "BOOKED", "LAPSED"))

    return App(flows=[book, use, lapse], invariants=invariants)


@pytest.fixture
def raytx_test(monkeypatch, tmp_path):
    monkeypatch.setattr("tempfile.tempdir", str(tmp_path))

    def run(app, *options):
        name = f"app_{id(app)}"
        monkeypatch.setattr(sys.modules[__name__], name, app, raising=False)
        arguments = ["test", f"{__name__}:{name}", "--workers=1", "--only=sweep", "--seconds=1e-9"]
        return CliRunner().invoke(cli, [*arguments, *options], catch_exceptions=False)

    return run


def nothing_is_used(ended):
    assert "USED" not in ended.stored("tickets").values()


def nothing_stays_booked(ended):
    assert "BOOKED" not in ended.stored("tickets").values()


@pytest.mark.parametrize("needed_status", ["BOOKED", "LAPSED"])
def test_the_later_flow_commits_and_the_timers_run_out_in_the_end(raytx_test, needed_status):
    result = raytx_test(shop(needed_status, nothing_stays_booked), "--strict")
    assert result.exit_code == 0
    assert "no order of" not in result.stderr


def test_a_finding_says_that_the_timer_was_still_running(raytx_test):
    result = raytx_test(shop("BOOKED", nothing_is_used), "--json")
    (found,) = json.loads(result.stdout)["violations"]
    assert "after the same example of book, before any started flow wakes" in found
