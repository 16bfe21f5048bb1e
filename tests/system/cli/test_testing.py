"""`raytx test` replays flows in other processes, which import the app as the user has named it."""

from pathlib import Path

import pytest

from forked_commands import run_command

FLOWS = """
import sys
from pydantic import BaseModel
from raytx import App, Flow, SerializableService, State, Tx

assert "entry" in sys.modules, "the framework is not set up"

class Party(BaseModel):
    names: list[str]

class Seats(SerializableService):
    name = "seats"
    def transact_seat(self, state: State, name: str) -> None: ...

seats = Seats()

@Flow.define(services=[seats], example=lambda n: Party(names=list("abcdef")))
async def invite(tx: Tx, party: Party) -> None:
    await tx.step(seats.transact_seat, "".join(set(party.names)))

app = App(flows=[invite])
"""


@pytest.mark.parametrize("target", [["entry:app"], ["entry:invite", "--app", "party:app"]])
def test_the_replay_imports_the_named_module(tmp_path, monkeypatch, target):
    monkeypatch.chdir(tmp_path)
    Path("party.py").write_text(FLOWS)
    Path("entry.py").write_text("from party import app, invite")
    ended = run_command("test", *target, "--only", "contract")
    assert ended.returncode == 1
    assert "the order of a set differs between processes" in ended.stdout
