"""An app whose handler treats the process as its own."""

import ctypes
import multiprocessing
import re
import subprocess
import sys
import threading
import time
from pathlib import Path

from pydantic import BaseModel

from raytx import App, Flow, SerializableService, State, Tx
from raytx.storage.postgres.place import PostgresPlace

FORKS = multiprocessing.get_context("fork")


class Chore(BaseModel):
    name: str


def print_much() -> None:
    for stream in (sys.stdout, sys.stderr):
        print("a line\n" * 20_000, file=stream, flush=True)
    # This call keeps the GIL.
    ctypes.PyDLL(None).write(2, b"a line\n" * 20_000, 140_000)


def fork() -> multiprocessing.process.BaseProcess:
    child = FORKS.Process(target=time.sleep, args=[3_600])
    child.start()
    return child


def fork_and_terminate() -> int | None:
    child = fork()
    child.terminate()
    child.join()
    return child.exitcode


def leave_an_orphan() -> None:
    subprocess.run(["sh", "-c", "true &"], check=True)


def slow_down_the_stop() -> None:
    """Give the actors time to notice that `raytx down` has made their own replica fence them."""
    end_run = PostgresPlace.end_run

    def end_run_slowly(place: PostgresPlace, services: list[str]) -> None:
        end_run(place, services)
        time.sleep(3)

    PostgresPlace.end_run = end_run_slowly


def spin_in_c_on_cue() -> None:
    threading.Thread(target=_spin_in_c).start()


def _spin_in_c() -> None:
    while not Path("cue").exists():
        time.sleep(0.01)
    re.fullmatch("(a*)*b", "a" * 100)


class Chores(SerializableService):
    name = "chores"

    def transact_do(self, state: State, name: str) -> str:
        return str(globals()[name]())


chores = Chores()


@Flow.define(services=[chores], deadline_ms=300_000)
async def do(tx: Tx, chore: Chore) -> str:
    return await tx.step(chores.transact_do, chore.name)


app = App(flows=[do])
