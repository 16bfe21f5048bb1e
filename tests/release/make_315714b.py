"""Makes the data in the folder `0.2.0-315714b`: a killed deployment on each engine.

It has holds on quantities, a vote that only the log has, deferred steps, and open children and a tick that have called a provider.
From the folder `tests` of this repository, with a Python that has that commit installed:

    PYTHONPATH=. python release/make_315714b.py
"""

from __future__ import annotations

import json
import lzma
import os
import signal
import subprocess
import sys
import tempfile
import time
from pathlib import Path

from polling import WAIT_S, until
from raytx import Client
from raytx.orchestrator.core import coordinator, lanes
from raytx.orchestrator.definitions import tx
from release import campsite
from release.make_2762885 import make_directory, make_dump
from release.make_format import KEPT_MS
from release.make_format_4 import write_and_kill
from release.make_format_8 import states
from release.reading import changes, contents, folder, raytx

# The deployment imports its app from here. Its waits last for centuries, and a few greetings fill its lanes
if campsite.HAS_OUTAGE:
    tx._DEFAULT_WAIT_MS = KEPT_MS
    coordinator.Lanes = lambda _: lanes.Lanes(0)
app = campsite.app


def write(client: Client, data: Path) -> None:
    """Take every transaction to the place where it stops."""
    until(lambda: any(key.startswith("rent/") for key in states(data)))
    assert client.submit("buy", {"itemCount": 10}, key="bought").outcome(WAIT_S).committed
    assert client.submit("fee", {"card": "ann", "amountMinor": 250}, key="paid").outcome(WAIT_S).committed
    for guest, events in ("ann", ["arrived", "left"]), ("bob", ["arrived"]), ("cleo", []):
        client.submit("stay", {"guestName": guest, "items": [{"itemCount": 2}]}, key=guest).waiting().answer(WAIT_S)
        for event in events:
            client.signal(event, {"itemCount": 1}, key=guest).answer(WAIT_S)
    assert client.submit("invite", {"guestName": "dan", "items": [{"itemCount": 2}]}, key="parent").outcome(WAIT_S).committed
    for number in range(8):
        assert client.submit("greet", {}, key=f"greeting {number}").outcome(WAIT_S).committed
    until(lambda: states(data)["ann"] == states(data)["parent"] == "committed" and len(raytx(data, "list", "--sleeping")["transactions"]) == 4)
    # The second service is frozen until the first has voted and is frozen in turn
    pids = {one["role"]: one["pid"] for one in client.deployment.statuses()}
    os.kill(pids["stoves"], signal.SIGSTOP)
    client.submit("buy", {"itemCount": 100}, key="carried")
    time.sleep(1)
    os.kill(pids["tents"], signal.SIGSTOP)
    os.kill(pids["stoves"], signal.SIGCONT)
    until(lambda: states(data).get("carried") == "committing")


def run_writer(location: str) -> None:
    Path(os.environ["CAMPSITE_CALLS"]).write_text("")
    written = subprocess.run([sys.executable, __file__, location], env=os.environ | {"CAMPSITE_HAS_OUTAGE": "1"}, check=False)
    assert written.returncode == -signal.SIGKILL, written


def expect(name: str, data: Path) -> None:
    """Store what this version reads in the data, and the keys that the bank has seen."""
    calls = sorted(set(Path(os.environ["CAMPSITE_CALLS"]).read_text().splitlines()))
    values = {"found": contents(data, every=True), "changes": changes(data, "release.campsite:app"), "calls": [*map(json.loads, calls)]}
    (folder(name) / f"{name}.json.xz").write_bytes(lzma.compress(json.dumps(values).encode(), preset=9))


if __name__ == "__main__":
    if len(sys.argv) > 1:
        write_and_kill(sys.argv[1], "release.make_315714b:app", write)
    with tempfile.TemporaryDirectory() as directory:
        os.environ |= {"XDG_STATE_HOME": directory, "CAMPSITE_CALLS": f"{directory}/calls"}
        make_directory(Path(directory), "campsite", run_writer, expect)
        make_dump("sql_campsite", run_writer, expect)
