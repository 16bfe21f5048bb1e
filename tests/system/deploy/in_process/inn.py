"""A small app whose handlers run whatever a test has put into `hooks`."""

from __future__ import annotations

import os
import subprocess
import sys
from collections.abc import Callable
from datetime import timedelta
from pathlib import Path

from pydantic import BaseModel

from polling import WAIT_S
from raytx import App, Call, Event, Flow, Refused, SerializableService, Service, State, Tx

TESTS = Path(__file__).parents[3]
IMPORT = "from system.deploy.in_process.inn import *\n"
hooks: dict[str, Callable[[], object]] = {}


def hook(name: str) -> None:
    hooks.get(name, lambda: None)()


class Stay(BaseModel):
    room: str
    needs_approval: bool = False


class Nothing(BaseModel):
    pass


class Booked(BaseModel):
    rooms: list[str]


class Rooms(SerializableService):
    name = "rooms"

    def transact_book(self, state: State, request: Stay) -> Stay | Refused:
        hook("book")
        if request.room in state:
            return Refused("TAKEN", f"{request.room} is taken")
        state[request.room] = 1
        return request

    def query_booked(self, state: State, request: Nothing) -> Booked:
        return Booked(rooms=sorted(state))


class Mail(Service):
    name = "mail"
    call_ms_max = 2_500

    async def prepare_draft(self, call: Call, request: Stay) -> Stay:
        hook("draft")
        return request

    async def commit_draft(self, call: Call, request: Stay, result: Stay) -> None: ...

    async def rollback_draft(self, call: Call, request: Stay, result: Stay | None) -> None: ...


approval = Event("approval", Nothing)


async def reserve(tx: Tx, stay: Stay) -> str:
    hook("flow")
    if stay.needs_approval:
        await tx.wait(approval, timeout=timedelta(days=1))
    await tx.step(mail.prepare_draft, stay)
    return (await tx.step(rooms.transact_book, stay)).room


rooms = Rooms()
mail = Mail()
flow = Flow(name="stay", input=Stay, run=reserve, services=[rooms, mail], events=[approval])
app = App(services=[rooms, mail], flows=[flow])


def book(client, room: str, **options):
    return client.submit("stay", {"room": room}, key=room, **options).applied().answer(WAIT_S)


def booked(client) -> list[str]:
    return client.query("rooms", "booked").answer()["rooms"]


def environment(**more: str) -> dict[str, str]:
    return os.environ | {"PYTHONPATH": str(TESTS), **more}


def run_script(where: Path, text: str, **variables: str) -> subprocess.CompletedProcess[str]:
    """Run a program that has imported this module's names, and check that it succeeds."""
    (where / "program.py").write_text(f"from raytx import connect\n{IMPORT}{text}")
    command = [sys.executable, "-W", "error", "program.py"]
    env = environment(**variables)
    ended = subprocess.run(
        command, cwd=where, env=env, capture_output=True, text=True, timeout=WAIT_S, check=False
    )
    assert ended.returncode == 0, ended.stderr
    return ended
