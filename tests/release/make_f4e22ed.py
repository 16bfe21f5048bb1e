"""Makes the data in the folder `0.4.0-f4e22ed`: the work of `make_2847c9d.py`, in a deployment that was restored and has workers.

A renewal also sleeps, after it has replaced its charge. An operator has confirmed a sleeping pledge as served, and the
other sleepers as not served. From the folder `tests` of this repository, with a Python that has that commit installed:

    PYTHONPATH=. python release/make_f4e22ed.py
"""

import sys
from pathlib import Path

from polling import WAIT_S, until
from raytx import Client, Operator, Settings, connect
from raytx.orchestrator.storage.engines import place_at
from raytx.orchestrator.transaction_log.lost_work import mark_as_restored
from release import festival
from release.make_2847c9d import make, write_prepared, write_sleepers
from release.make_format import KEPT_MS
from release.make_format_4 import write_and_kill
from release.make_format_18 import replace_charge
from release.reading import raytx

# The deployment imports its app from here, and with it the switches of `make_2847c9d.py`.
app = festival.app


def write_before_restore(location: str) -> None:
    with connect(location, app=app, in_process=True, settings=Settings(shards=1, retention_ms=KEPT_MS)) as client:
        replace_charge(client)
        assert client.lookup(key="renewal").waiting().answer(WAIT_S)
        assert client.submit("pledge", {"name": "gus"}, key="pledge").waiting().answer(WAIT_S)
        write_sleepers(client, place_at(location).path)
    mark_as_restored(place_at(location))


def write(client: Client, data: Path) -> None:
    operator = Operator(client)
    for row in raytx(data, "list", "--state", "open")["transactions"]:
        operator.retry([row["transaction"]], who="ann", served=["charge"] if row["key"] == "pledge" else [])
    until(lambda: raytx(data, "reconcile")["sleeping"], [])
    write_prepared(client, data)


if __name__ == "__main__":
    if len(sys.argv) > 1:
        write_before_restore(sys.argv[1])
        write_and_kill(sys.argv[1], "release.make_f4e22ed:app", write)
    make("festival")
