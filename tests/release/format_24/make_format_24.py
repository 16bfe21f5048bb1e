"""Makes the samples of data formats 24 and 25: redriven keys, an abort that was cancelled, and subflows.

From the folder `tests`, with a release that writes these formats:

    PYTHONPATH=. python -m release.make_format_24 [NAME...]
"""

import sys
import tempfile
from pathlib import Path

from raytx import Client, Operator, Settings, connect
from raytx.orchestrator.definitions import tx
from raytx.testing.postgres_server import PostgresServer
from release import cafeteria, dispensary
from release.make_format import KEPT_MS, pack
from release.postgres_dumps import make
from release.reading import raytx
from polling import WAIT_S, until


def awaited(data: str) -> list[str | None]:
    return [row["wait"] and row["wait"]["event"] for row in raytx(data, "list", "--state", "open")["transactions"]]


def redrive_doses(client: Client, data: str) -> None:
    operator = Operator(client)
    operator.pin("dispense", 1, who="ann", reason="the bad release")
    for key in ("served", "asleep", "withdrawn", "refused"):
        client.start("dispense", {"patient": key}, key=key).answer(WAIT_S)
        client.lookup(key=key).outcome(WAIT_S)
    operator.unpin("dispense", who="ann")
    client.cancel(key="withdrawn").outcome(WAIT_S)
    operator.redrive(["served", "asleep"], who="ann", reason="rule fixed")
    client.signal(dispensary.checked, {"patient": "served"}, key="served").answer(WAIT_S)
    until(lambda: awaited(data), ["checked"])


def order_trays(client: Client, data: str) -> None:
    for key in ("kept", "returned"):
        client.start("serve", {"guest": key}, key=key).answer(WAIT_S)
    until(lambda: awaited(data), ["tasted"] * 2)


SAMPLES = {"dispensary": (dispensary.app, redrive_doses), "cafeteria": (cafeteria.app, order_trays)}

if __name__ == "__main__":
    tx._DEFAULT_WAIT_MS = KEPT_MS
    for name in sys.argv[1:] or SAMPLES:
        app, fill = SAMPLES[name]
        with tempfile.TemporaryDirectory() as data:
            with connect(data, app=app, in_process=True, settings=Settings(shards=1, retention_ms=KEPT_MS)) as client:
                fill(client, data)
            pack(name, Path(data))
        with PostgresServer() as server, tempfile.TemporaryDirectory() as scratch:
            make(name, server, Path(scratch), Path(__file__).parents[1] / "format_25")
