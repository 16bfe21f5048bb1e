"""An app with several services, an error tracker and exit handlers. Its folder steers it."""

import asyncio
import atexit
import logging
import os
import threading
import time
from pathlib import Path

from psycopg import Connection
from pydantic import BaseModel

from raytx import App, Call, DatabaseService, Flow, Service, Tx
from raytx.deploy.processes import own_command

FOLDER = Path(os.environ.get("FOLDER", "."))
if dsn := os.environ.get("TRACKER"):
    import sentry_sdk

    logging.basicConfig()
    sentry_sdk.init(dsn)
if os.environ.get("IS_IMPATIENT"):
    own_command.IMPATIENCE_S_MIN = 0.5
    own_command.EXIT_HANDLERS_S_MAX = 0.5
if limit_s := os.environ.get("STOP_S_MAX"):
    own_command.STOP_S_MAX = float(limit_s)
    own_command.EXIT_S_MAX = 3_600


class Order(BaseModel):
    how: str = ""
    card: str = ""


def note(name: str) -> None:
    with (FOLDER / name).open("a") as file:
        file.write(".")


def is_set(name: str) -> bool:
    return (FOLDER / name).exists()


def end_the_process() -> None:
    """Crash during the report, unless that is being kept out."""
    give_up_s = time.monotonic() + 1
    while not is_set(f"reporting in {os.getpid()}") and time.monotonic() < give_up_s:
        time.sleep(0.01)
    os._exit(70)


class Labels(Service):
    name = "labels"

    async def perform_print(self, call: Call, order: Order) -> None:
        if order.how == "exits":
            end_the_process()
        elif order.how == "exits in a thread":
            # Until this handler is suspended, a crash would still be counted against it.
            is_suspended = threading.Event()
            asyncio.get_running_loop().call_soon(is_suspended.set)
            await asyncio.to_thread(lambda: is_suspended.wait() and end_the_process())
        elif order.how == "blocks":
            time.sleep(3_600)  # noqa: ASYNC251
        elif order.how == "raises":
            raise LookupError("the printer has no paper")
        elif order.how == "buffers":
            atexit.register(time.sleep, 3_600 if is_set("hangs") else 0)
            atexit.register(note, "flushed")
            note("buffered")


class Reports(DatabaseService):
    name = "reports"
    rollback_total = None

    def prepare_total(self, db: Connection, order: Order) -> None:
        if order.how == "raises":
            raise ValueError(f"a bad row\nDETAIL:  Failing row contains ({order.card}).")
        note(f"reporting in {os.getpid()}")
        while is_set("slow"):
            db.execute("SELECT pg_sleep(0.05)")


labels = Labels()
reports = Reports()


@Flow.define(services=[labels])
async def ship(tx: Tx, order: Order) -> None:
    tx.after_commit(labels.perform_print, order)


@Flow.define(services=[reports], deadline_ms=300_000)
async def report(tx: Tx, order: Order) -> None:
    await tx.step(reports.prepare_total, order)


app = App(flows=[ship, report])
