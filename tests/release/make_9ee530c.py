"""Makes the data in the folder `0.1.0-9ee530c`: a killed deployment on each engine, with a chain, children, signals and a schedule.

From the folder `tests` of this repository, with a Python that has that commit installed:

    PYTHONPATH=. python release/make_9ee530c.py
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
from datetime import UTC, datetime
from pathlib import Path
from unittest.mock import patch

from polling import WAIT_S, until
from raytx import Client, Operator, Settings, TransactionQuery, connect
from raytx.orchestrator.definitions import tx
from release import club
from release.club import Member
from release.make_2762885 import make_directory, make_dump
from release.make_format import KEPT_MS
from release.make_format_4 import write_and_kill
from release.make_format_8 import states
from release.reading import contents, folder, raytx, wait_until_ended

# The deployment imports its app from here, so a wait without a timeout lasts for centuries and the samples never expire
if club.HAS_OUTAGE:
    tx._DEFAULT_WAIT_MS = KEPT_MS
app = club.app
FOUNDED = datetime(2026, 3, 1, tzinfo=UTC)


def found_club(location: str) -> None:
    """Before the schedule's ticks and the migrations."""
    real_ns, behind_ns = time.time_ns, time.time_ns() - int(FOUNDED.timestamp()) * 10**9
    with (
        patch("time.time_ns", lambda: real_ns() - behind_ns), patch("time.time", lambda: time.time_ns() / 10**9),
        connect(location, app="release.club:first_app", settings=Settings(shards=1, retention_ms=KEPT_MS), in_process=True) as client,
    ):
        assert client.submit("pay", Member(name="erased"), key="erased").outcome(WAIT_S).committed
        wait_until_ended(client.deployment.data_dir)


def write(client: Client, data: Path) -> None:
    """Take every transaction to the place where it stops."""
    Operator(client).forget(TransactionQuery(labels={"member": "erased"}), who="ann", reason="on request")
    Operator(client).pause(saga="invitation", who="ann", reason="the text is not ready")
    for saga, name, key in ("invite", "cleo", "inviter"), ("join", "bob", "parent"), ("sign_up", "dan", "signal"), ("sign_up", "eve", "open signal"):
        assert client.submit(saga, Member(name=name), key=key).outcome(WAIT_S).committed
    until(lambda: list(states(data).values()).count("committed") == 6 and len(states(data)) == 12)
    until(lambda: len(raytx(data, "list", "--sleeping")["transactions"]) == 3)
    pids = {one["name"].removeprefix("service-"): one["pid"] for one in client.deployment.statuses()}
    os.kill(pids["boats"], signal.SIGSTOP)
    for key in ("first", "second"):
        transaction = client.submit("pay", Member(name=key), key=key).accepted().answer(WAIT_S)
        until(lambda: any(step["locks"] for step in raytx(data, "show", transaction)["steps"]))  # noqa: B023
    time.sleep(1)  # until the vote has reached the shard
    os.kill(pids["dues"], signal.SIGSTOP)
    os.kill(pids["boats"], signal.SIGCONT)
    until(lambda: states(data)["second"] == "committing")


def run_writer(location: str) -> None:
    found_club(location)
    written = subprocess.run([sys.executable, __file__, location], env=os.environ | {"CLUB_HAS_OUTAGE": "1"}, check=False)
    assert written.returncode == -signal.SIGKILL, written


def expect(name: str, data: Path) -> None:
    """Store what this version reads in the data."""
    values = {"found": contents(data, every=True)}
    (folder(name) / f"{name}.json.xz").write_bytes(lzma.compress(json.dumps(values).encode(), preset=9))


if __name__ == "__main__":
    if len(sys.argv) > 1:
        write_and_kill(sys.argv[1], "release.make_9ee530c:app", write)
    with tempfile.TemporaryDirectory() as directory:
        os.environ["XDG_STATE_HOME"] = directory
        make_directory(Path(directory), "club", run_writer, expect)
        make_dump("sql_club", run_writer, expect)
