"""Makes the samples of data formats 18 and 19: a renewal that has replaced its charge, and sleeps.

From the folder `tests`, with a release that writes these formats:

    PYTHONPATH=. python -m release.make_format_18

With commit 2847c9d, the renewal is parked with E_FINGERPRINT instead, and the sample is `0.3.0-2847c9d/stranded.tar.xz`.
"""

import tempfile
from pathlib import Path

from polling import WAIT_S, until
from raytx import Client, Settings, TransactionQuery, __version__, connect
from raytx.orchestrator.definitions import tx
from raytx.testing.postgres_server import PostgresServer
from release import invoicing
from release.make_format import KEPT_MS, pack
from release.postgres_dumps import make


def replace_charge(client: Client) -> None:
    """Park a renewal at its charge, and take its invoice number meanwhile."""
    invoicing.Collector.is_down = True
    client.submit("bill", {"name": "ada"}).outcome(WAIT_S)
    until(lambda: client.transactions(TransactionQuery(parked=True)).answer())
    client.submit("sell", {"name": "bob"}).outcome(WAIT_S)
    invoicing.Collector.is_down = False


if __name__ == "__main__":
    tx._DEFAULT_WAIT_MS, is_old = KEPT_MS, __version__ == "0.3.0"
    with tempfile.TemporaryDirectory() as data:
        with connect(data, app=invoicing.app, in_process=True, settings=Settings(shards=1, retention_ms=KEPT_MS)) as client:
            replace_charge(client)
            if is_old:
                until(lambda: client.transactions(TransactionQuery(parked=True, code="E_FINGERPRINT")).answer())
            else:
                client.lookup(key="renewal").waiting().answer(WAIT_S)
        pack("stranded" if is_old else "invoicing", Path(data))
    if not is_old:
        with PostgresServer() as server, tempfile.TemporaryDirectory() as scratch:
            make("invoicing", server, Path(scratch), Path(__file__).parents[1] / "format_19")
