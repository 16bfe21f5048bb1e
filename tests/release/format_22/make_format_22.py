"""Makes the samples of data formats 22 and 23: a flow that has rewound and sleeps, and an abort.

From the folder `tests`, with a release that writes these formats:

    PYTHONPATH=. python -m release.make_format_22
"""

import tempfile
from pathlib import Path

from polling import WAIT_S, until
from raytx import Settings, TransactionQuery, connect
from raytx.orchestrator.definitions import tx
from raytx.testing.postgres_server import PostgresServer
from release import swapping
from release.make_format import KEPT_MS, pack
from release.postgres_dumps import make

if __name__ == "__main__":
    tx._DEFAULT_WAIT_MS = KEPT_MS
    with tempfile.TemporaryDirectory() as data:
        with connect(data, app=swapping.app, in_process=True, settings=Settings(shards=1, retention_ms=KEPT_MS)) as client:
            client.submit("swap", {"first": "", "second": ""}, key="nowhere").outcome(WAIT_S)
            for key in ("ab", "ba"):
                client.start("swap", {"first": key[0], "second": key[1]}, key=key).answer(WAIT_S)
            until(lambda: client.transactions(TransactionQuery(sleeping=True)).answer())
        pack("swapping", Path(data))
    with PostgresServer() as server, tempfile.TemporaryDirectory() as scratch:
        make("swapping", server, Path(scratch), Path(__file__).parents[1] / "format_23")
