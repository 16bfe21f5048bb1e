"""Makes the data in the folder `0.1.0-2762885`: a killed deployment on each engine, with sleeping flows and a lock row.

From the folder `tests` of this repository, with a Python that has that commit installed:

    PYTHONPATH=. python -m release.make_2762885
"""

from __future__ import annotations

import json
import lzma
import os
import signal
import subprocess
import sys
import tempfile
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path

from polling import WAIT_S, until
from raytx import Client, Settings, connect
from raytx.orchestrator.core import tx
from raytx.orchestrator.storage.engines import place_at
from raytx.orchestrator.testing.postgres_server import PostgresServer
from release import gallery, gallery_orders
from release.make_format import KEPT_MS, NOBODY, pack, remove_head
from release.postgres_dumps import dump, restore
from release.reading import contents, folder, raytx, unpack
from signals import send_signal

# The deployment imports its app from here, so a wait without a timeout lasts for centuries and the samples never expire.
# Tests that read a sample import it too, and must keep the real limit
if gallery.HAS_BUG:
    tx.FLOW_WAIT_MS_MAX = KEPT_MS
app = gallery.app


def write(client: Client, data: Path) -> None:
    """Take every order to the place where it stops."""
    for key in gallery_orders.KEYS:
        if key not in {"timer", "locked"}:
            gallery_orders.submit(client, key).waiting().answer(WAIT_S)
    gallery_orders.send(client, gallery_orders.STORED_EVENTS)
    until(lambda: gallery_orders.waits(data) == dict.fromkeys(gallery_orders.AWAIT_APPROVAL, ("approval", "")))
    until(lambda: raytx(data, "list", "--parked")["transactions"])
    gallery_orders.submit(client, "timer").waiting().answer(WAIT_S)
    (originals,) = [one["pid"] for one in client.deployment.statuses() if one["name"].endswith("originals")]
    locked = gallery_orders.submit(client, "locked").accepted().answer(WAIT_S)
    until(lambda: any(step["state"] == "ASKED" for step in raytx(data, "show", locked)["steps"]))
    send_signal(originals, signal.SIGSTOP)
    until(lambda: raytx(data, "list", "--key", "locked")["transactions"][0]["state"] == "committing")


def write_and_kill(location: str) -> None:
    """In a process of its own."""
    place = place_at(location)
    client = connect(location, app="release.make_2762885:app", settings=Settings(shards=1, retention_ms=KEPT_MS))
    actors = [one["pid"] for one in client.deployment.statuses()]
    try:
        write(client, place.path)
    except BaseException:
        client.close()
        raise
    record = place.record()
    # The supervisor first, or it would start the others again
    for pid in (*(one.pid for one in (record.owner, *record.processes)), *actors, os.getpid()):
        with suppress(ProcessLookupError):
            send_signal(pid, signal.SIGKILL)


def run_writer(location: str) -> None:
    written = subprocess.run([sys.executable, __file__, location], env=os.environ | {"GALLERY_HAS_BUG": "1"}, check=False)
    assert written.returncode == -signal.SIGKILL, written


def expect(name: str, data: Path) -> None:
    """Store what this version reads in the data, and what it answers while it finishes the flows."""
    found = contents(data, every=True)
    with connect(data, app="release.gallery:app") as client:
        values = {"found": found, "answers": gallery_orders.finish(client, data)}
    (folder(name) / f"{name}.json.xz").write_bytes(lzma.compress(json.dumps(values).encode(), preset=9))


def make_directory(scratch: Path, name: str, run_writer: Callable[[str], None], expect: Callable[[str, Path], None]) -> None:
    run_writer(str(scratch / name))
    pack(name, scratch / name)
    expect(name, unpack(name, scratch / "again"))


def make_dump(name: str, run_writer: Callable[[str], None], expect: Callable[[str, Path], None]) -> None:
    with PostgresServer() as server:
        run_writer(f"{server.url}&schema={name}")
        record = json.loads(server.sql(f"SELECT record FROM {name}.deployment"))
        remove_head(Path(record["temp_dir"]))
        record |= {
            "owner": NOBODY, "processes": [], "app_path": ["/srv/apps"], "token_path": "/srv/data/ray.token", "host": "before",
            "address": "192.0.2.2:6379", "temp_dir": "/tmp/raytx-before", "code": "", "servers": dict.fromkeys(record["servers"], 1),
            "gateway": record["gateway"] | {"incarnation": "before", "path": "\0raytx-before", "token": ""}}
        server.sql(f"UPDATE {name}.deployment SET record = $json${json.dumps(record)}$json$")
        server.sql(f"DELETE FROM {name}.code")
        dump(name, server, folder(name))
    with PostgresServer() as server:
        expect(name, place_at(restore(name, server, folder(name))).path)


if __name__ == "__main__":
    if len(sys.argv) > 1:
        write_and_kill(sys.argv[1])
    with tempfile.TemporaryDirectory() as directory:
        os.environ["XDG_STATE_HOME"] = directory
        make_directory(Path(directory), "gallery", run_writer, expect)
        make_dump("sql_gallery", run_writer, expect)
