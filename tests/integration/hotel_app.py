"""A hotel whose answers get lost, and whose requests arrive late. Its books are files."""

import asyncio
import subprocess
import sys
import threading
import time
from datetime import timedelta
from pathlib import Path
from typing import override

import anyio.to_thread
from pydantic import BaseModel

from raytx import (
    AbortReason,
    App,
    Call,
    Flow,
    NotSent,
    Refused,
    RetryPolicy,
    Service,
    StepError,
    Turns,
    Tx,
)

CALL_MS = 1_500
POLL_S = 0.01


class Stay(BaseModel):
    folder: str
    # What happens to the first request.
    trouble: str

    @property
    def books(self):
        return HotelBooks(Path(self.folder, self.trouble))


class HotelBooks:
    """A file for each room that is held, a journal of the calls, and a file for each switch."""

    def __init__(self, path):
        self.path = path
        path.mkdir(parents=True, exist_ok=True)

    def note(self, *words):
        with (self.path / "journal").open("a") as journal:
            print(*words, file=journal)

    def calls(self, kind):
        journal = self.path / "journal"
        lines = journal.read_text().splitlines() if journal.exists() else []
        return [line.partition(" ")[2] for line in lines if line.startswith(kind)]

    def rooms(self):
        return [room.name for room in self.path.glob("*.room")]

    def hold(self, name):
        (self.path / f"{name}.room").touch()
        return f"{name}.room"

    def release(self, room):
        (self.path / room).unlink(missing_ok=True)

    def switch_on(self, name):
        (self.path / name).touch()

    def is_on(self, name):
        return (self.path / name).exists()

    def hold_late(self, name):
        until_s = time.monotonic() + 60
        while not self.is_on("arrive") and time.monotonic() < until_s:
            time.sleep(POLL_S)
        self.hold(name)
        self.switch_on("arrived")


_HOLD_LATE = """
import pathlib, sys, time
folder = pathlib.Path(sys.argv[1])
for _ in range(6_000):
    if (folder / "arrive").exists():
        break
    time.sleep(0.01)
(folder / f"{sys.argv[2]}.room").touch()
(folder / "arrived").touch()
"""


class ByReference(Service):
    name = "by_reference"
    call_ms_max = CALL_MS
    commit_room = None

    async def prepare_room(self, call: Call, stay: Stay) -> str:
        books = stay.books
        is_first = not books.calls("prepare")
        books.note("prepare", call.reference)
        if stay.trouble == "refused_connection":
            raise NotSent
        if stay.trouble == "blocking":
            time.sleep(2 * CALL_MS / 1_000)  # noqa: ASYNC251 - the mistake
        elif is_first and stay.trouble == "thread":
            await asyncio.to_thread(books.hold_late, call.reference)
        elif is_first and stay.trouble == "anyio":
            await anyio.to_thread.run_sync(books.hold_late, call.reference)
        elif is_first and stay.trouble == "sdk_thread":
            threading.Thread(target=books.hold_late, args=(call.reference,), daemon=True).start()
        elif is_first and stay.trouble == "subprocess":
            words = [sys.executable, "-I", "-c", _HOLD_LATE, books.path, call.reference]
            await asyncio.to_thread(subprocess.run, words, check=True)
        raise TimeoutError

    async def rollback_room(
        self, call: Call, stay: Stay, result: str | None, reason: AbortReason
    ) -> None:
        stay.books.note("rollback", call.reference, reason.code)
        if stay.books.is_on("down"):
            raise ConnectionResetError
        stay.books.release(f"{call.reference}.room")


class ByRequest(ByReference):
    """Its rollback would also release the room of a later order for the same stay."""

    name = "by_request"

    @override
    async def rollback_room(self, call: Call, stay: Stay, result: str | None) -> None:  # type: ignore[override]
        stay.books.note("rollback", call.idempotency_key)
        for room in stay.books.rooms():
            stay.books.release(room)


class ById(Service):
    name = "by_id"
    call_ms_max = CALL_MS
    commit_room = None

    def prepare_room(self, call: Call, stay: Stay) -> Path | Refused:
        books = stay.books
        is_first = not books.calls("prepare")
        books.note("prepare", call.idempotency_key)
        if stay.trouble == "refused_connection":
            raise NotSent
        if is_first and stay.trouble == "thread":
            books.hold_late(call.idempotency_key)
        if stay.trouble in ("thread", "sold_out") and not (is_first or books.rooms()):
            return Refused("FULL")
        room = books.path / (books.hold(call.idempotency_key) if stay.trouble != "sold_out" else "")
        if is_first:
            raise TimeoutError
        return room

    def rollback_room(self, call: Call, result: Path) -> None:
        books = HotelBooks(result.parent)
        books.note("rollback", call.idempotency_key)
        if len(books.calls("rollback")) == 1:
            raise TimeoutError
        books.release(result.name)


class WithoutKeys(ById):
    name = "without_keys"
    keys_kept_ms = 0


class Forgetful(Service):
    """The trouble names the kind of call whose answers are lost until the hotel has recovered."""

    name = "forgetful"
    keys_kept_ms = 1_000
    call_ms_max = 5_000

    async def prepare_room(self, call: Call, stay: Stay) -> None:
        _serve("prepare", stay)

    async def commit_room(self, call: Call, stay: Stay, result: None) -> None:
        _serve("commit", stay)

    async def rollback_room(self, call: Call, result: None) -> None: ...

    async def perform_greet(self, call: Call, stay: Stay) -> None:
        _serve("perform", stay)


def _serve(kind, stay):
    stay.books.note(kind)
    if stay.trouble == kind and not stay.books.is_on("recovered"):
        raise TimeoutError


forgetful = Forgetful()


@Flow.define(name="forgetful", services=[forgetful])
async def book_and_greet(tx: Tx, stay: Stay) -> None:
    await tx.step(forgetful.prepare_room, stay)
    tx.after_commit(forgetful.perform_greet, stay)


turns = Turns()
ONCE = RetryPolicy(attempts_max=1)


def _flow(hotel, name, *, falls_back=False, sleeps=True):
    async def book(tx: Tx, stay: Stay) -> None:
        await turns.take(tx, f"{name}/{stay.trouble}")
        try:
            await tx.step(hotel.prepare_room, stay, prepare_retry=ONCE)
        except StepError:
            if not falls_back:
                raise
            if sleeps:
                await tx.sleep(timedelta(days=1))

    return Flow(name=name, input=Stay, run=book, services=[turns, hotel])


by_reference = ByReference()
without_keys = WithoutKeys()
app = App(
    flows=[
        book_and_greet,
        _flow(by_reference, "by_reference"),
        _flow(by_reference, "sleeping", falls_back=True),
        _flow(by_reference, "without_room", falls_back=True, sleeps=False),
        _flow(ByRequest(), "by_request"),
        _flow(ById(), "by_id"),
        _flow(without_keys, "without_keys"),
        _flow(without_keys, "sleeping_without_keys", falls_back=True),
    ]
)
