"""Makes the samples of data formats 24 and 25: redriven keys, and an abort that was cancelled.

From the folder `tests`, with a release that writes these formats:

    PYTHONPATH=. python release/make_format_24.py
"""

import tempfile
from pathlib import Path

from raytx import Operator, Settings, connect
from raytx.orchestrator.definitions import tx
from raytx.testing.postgres_server import PostgresServer
from release import dispensary
from release.make_format import KEPT_MS, WAIT_S, pack
from release.postgres_dumps import make
from release.reading import raytx
from polling import until

if __name__ == "__main__":
    tx._DEFAULT_WAIT_MS = KEPT_MS
    with tempfile.TemporaryDirectory() as data:
        with connect(data, app=dispensary.app, in_process=True, settings=Settings(shards=1, retention_ms=KEPT_MS)) as client:
            operator = Operator(client)
            operator.pin("dispense", 1, who="ann", reason="the bad release")
            for key in ("served", "asleep", "withdrawn", "refused"):
                client.start("dispense", {"patient": key}, key=key).answer(WAIT_S)
                client.lookup(key=key).outcome(WAIT_S)
            operator.unpin("dispense", who="ann")
            client.cancel(key="withdrawn").outcome(WAIT_S)
            operator.redrive(["served", "asleep"], who="ann", reason="rule fixed")
            client.signal(dispensary.checked, {"patient": "served"}, key="served").answer(WAIT_S)
            until(lambda: [row["wait"] and row["wait"]["event"] for row in raytx(data, "list", "--state", "open")["transactions"]], ["checked"])
        pack("dispensary", Path(data))
    with PostgresServer() as server, tempfile.TemporaryDirectory() as scratch:
        make("dispensary", server, Path(scratch), Path(__file__).parent / "format_25")
