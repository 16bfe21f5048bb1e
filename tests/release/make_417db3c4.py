"""Makes the data in the folder `0.6.0-417db3c4`: the work of `make_2847c9d.py`, with a web service as the till.

A deadlock's victim has also rewound, and sleeps. One started order is parked with a hold, another waits for that hold,
and a backlog of further ones has not begun. From the folder `tests` of this repository, with a Python that has that
commit installed:

    PYTHONPATH=. python release/make_417db3c4.py
"""

import os
import sys
from pathlib import Path

from polling import WAIT_S, until
from raytx import Client, TransactionQuery, __version__
from release import arena, make_24ec799, stadium  # noqa: F401 - `make_24ec799` installs the switch "wake"
from release.make_2847c9d import make, switch, write_prepared, write_sleepers
from release.make_format_4 import write_and_kill
from release.make_format_8 import states
from release.reading import OF_417DB3C4, expected, raytx

# The deployment imports its app from here, and with it the switches.
app = stadium.app


def write(client: Client, data: Path) -> None:
    write_rewind(client, data)
    write_sleepers(client, data)
    season = client.start("season", {"name": "hal"}, key="season").answer(WAIT_S)
    until(lambda: client.transactions(TransactionQuery(parked=True)).answer())
    client.start("sell", {"name": "ida"}, key="waiter").answer(WAIT_S)
    until(lambda: holders(data), [season])
    switch("wake").touch()
    for key in stadium.BACKLOG:
        client.start("sell", {"name": key}, key=key).answer(WAIT_S)
    write_prepared(client, data)
    assert holders(data) == [season]


def write_rewind(client: Client, data: Path) -> None:
    for key in ("ab", "ba"):
        client.start("swap", {"first": key[0], "second": key[1]}, key=key).answer(WAIT_S)
    until(lambda: states(data)["ab"], "committed")
    until(lambda: raytx(data, "list", "--key", "ba")["transactions"][0]["sleeping"])


def holders(data: Path) -> list[str]:
    """The transactions for which the waiter waits. Only a running deployment knows them, because waits are not logged."""
    return [wait["holder"] for wait in raytx(data, "show", "waiter")["lock_waits"]]


def check(name: str) -> None:
    """Assert that the packed sample has the backlog, the waiter and the rewind."""
    found = expected(name)["found"]
    shown = {one["key"]: one for one in found["shown"]}
    open_rows = [row for row in found["transactions"] if row["state"] == "preparing"]
    assert {row["key"] for row in open_rows if row["sleeping"]} == {*stadium.BACKLOG, "ba", "bob", "cleo"}
    assert {row["key"]: row["parked"] for row in open_rows if not row["sleeping"]} == {"season": True, "waiter": False, "eve": False}
    assert not any(shown[key]["steps"] for key in stadium.BACKLOG)
    assert [hold["key"] for step in shown["season"]["steps"] for hold in step["holds"]] == ["last"]
    assert any("after a deadlock, the flow runs again" in event["what"] for event in shown["ba"]["events"])


if __name__ == "__main__":
    assert __version__ == "0.6.0", __version__
    if len(sys.argv) > 1:
        with arena.till_site() as address:
            os.environ |= {"RAYTX_TILL_BASE_URL": address, "ARENA_PRINTER_IS_DOWN": "1"}
            write_and_kill(sys.argv[1], "release.make_417db3c4:app", write)
    make("stadium")
    for sample in OF_417DB3C4:
        check(sample)
