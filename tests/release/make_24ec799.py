"""Makes the data in the folder `0.5.0-24ec799`: the work of `make_2847c9d.py`, with a web service as the till.

One started order is also parked with a hold, and another has not begun. From the folder
`tests` of this repository, with a Python that has that commit installed:

    PYTHONPATH=. python release/make_24ec799.py
"""

import os
import sys
from pathlib import Path

from polling import WAIT_S, until
from raytx import Client, TransactionQuery
from raytx.orchestrator.core.flows.sleepers import Sleepers
from release import arena
from release.make_2847c9d import make, switch, write_prepared, write_sleepers
from release.make_format_4 import write_and_kill

# The deployment imports its app from here, and with it the switches of `make_2847c9d.py`.
if "CINEMA_SWITCHES" in os.environ:
    wake = Sleepers._wake
    Sleepers._wake = lambda *given: None if switch("wake").exists() else wake(*given)
app = arena.app


def write(client: Client, data: Path) -> None:
    write_sleepers(client, data)
    client.start("season", {"name": "hal"}, key="season").answer(WAIT_S)
    until(lambda: client.transactions(TransactionQuery(parked=True)).answer())
    assert client.submit("sell", {"name": "ida"}, key="held").outcome(WAIT_S).code == "E_HELD"
    switch("wake").touch()
    client.start("sell", {"name": "jo"}, key="started").answer(WAIT_S)
    write_prepared(client, data)


if __name__ == "__main__":
    if len(sys.argv) > 1:
        with arena.till_site() as address:
            os.environ |= {"RAYTX_TILL_BASE_URL": address, "ARENA_PRINTER_IS_DOWN": "1"}
            write_and_kill(sys.argv[1], "release.make_24ec799:app", write)
    make("arena")
