"""Makes the samples of data formats 20 and 21: a saga that has replaced its charge during an outage.

From the folder `tests`, with a release that writes these formats:

    PYTHONPATH=. python -m release.make_format_20
"""

import tempfile
from pathlib import Path

from polling import WAIT_S, until
from raytx import Settings, TransactionQuery, connect
from raytx.testing.postgres_server import PostgresServer
from release import declared_invoicing, invoicing
from release.make_format import KEPT_MS, pack
from release.postgres_dumps import make
from release.reading import raytx

if __name__ == "__main__":
    invoicing.Collector.is_down = True
    with tempfile.TemporaryDirectory() as data:
        with connect(data, app=declared_invoicing.app, in_process=True, settings=Settings(shards=1, retention_ms=KEPT_MS)) as client:
            client.submit("bill", {"name": "ada"}).outcome(WAIT_S)
            parked = until(lambda: client.transactions(TransactionQuery(parked=True)).answer())[0].transaction
            client.submit("sell", {"name": "bob"}).outcome(WAIT_S)
            until(lambda: any(step["step"] == "charge.r1" and step["state"] == "ASKED" for step in raytx(Path(data), "show", parked)["steps"]))
        pack("declared_invoicing", Path(data))
    with PostgresServer() as server, tempfile.TemporaryDirectory() as scratch:
        make("declared_invoicing", server, Path(scratch), Path(__file__).parents[1] / "format_21")
