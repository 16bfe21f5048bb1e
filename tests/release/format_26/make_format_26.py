"""Makes the samples of data formats 26 and 27: a sleeping flow, and an order whose decision is only in its receipt.

From the folder `tests`, with a release that writes these formats:

    PYTHONPATH=. python -m release.make_format_26

Each folder has a dump with the app's table and its receipts.
"""

import os
import tempfile
import threading
from pathlib import Path
from unittest.mock import patch

from polling import WAIT_S
from raytx import Settings, connect
from raytx.deploy.in_process.host import Host
from raytx.orchestrator.core.commit.delegation import Delegation
from raytx.orchestrator.definitions import tx
from raytx.testing.postgres_server import PostgresServer
from release.make_format import KEPT_MS, pack
from release.postgres_dumps import dump, dump_schemas

FOLDER = Path(__file__).parent


def fill(data: str, server: PostgresServer) -> None:
    server.sql("CREATE SCHEMA bakery_tables")
    server.sql("CREATE TABLE bakery_tables.pastries (id serial PRIMARY KEY, name text)")
    os.environ["RAYTX_OVEN_URL"] = f"{server.url}&options=-csearch_path%3Dbakery_tables"
    settings = Settings(shards=1, retention_ms=KEPT_MS)
    has_committed = threading.Event()
    with patch.object(Host, "finish", lambda _: None), connect(data, app="release.bakery:app", in_process=True, settings=settings) as client:
        client.submit("sell", {"name": "bread"}, key="bread").applied().answer(WAIT_S)
        cake = client.submit("sell", {"name": "cake"}, key="cake")
        cake.waiting().answer(WAIT_S)
        # From now on, the shard never hears of a commit.
        with patch.object(Delegation, "_on_committed", lambda *_: has_committed.set()):
            bun = client.submit("sell", {"name": "bun"}, key="bun")
            assert has_committed.wait(WAIT_S)
            client.abandon(cake)
            client.abandon(bun)
            client.close()


if __name__ == "__main__":
    tx._DEFAULT_WAIT_MS = KEPT_MS
    with PostgresServer() as running, tempfile.TemporaryDirectory() as directory:
        fill(directory, running)
        pack("bakery", Path(directory))
        dump_schemas("bakery", running, FOLDER)
    with PostgresServer() as running:
        fill(f"{running.url}&schema=bakery", running)
        dump("bakery", running, FOLDER.with_name("format_27"))
