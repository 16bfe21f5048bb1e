"""Makes the data in the folder `0.1.0-bc56c65`: a killed deployment on SQLite, and a stopped one on PostgreSQL.

From the folder `tests` of this repository, with a Python that has that commit installed:

    PYTHONPATH=. python release/make_bc56c65.py
"""

from __future__ import annotations

import json
import lzma
import os
import signal
import socket
import subprocess
import sys
import tempfile
import time
from contextlib import closing, suppress
from pathlib import Path
from typing import Any

import psycopg
from starlette.testclient import TestClient

from polling import WAIT_S, until
from raytx import Client, Operator, Settings, connect
from raytx.orchestrator.deploy.deployment import start_deployment
from raytx.orchestrator.storage.engines import place_at
from raytx.orchestrator.testing.postgres_server import PostgresServer
from raytx.serve import create_app
from release import agency
from release.make_format import KEPT_MS, NOBODY, pack
from release.postgres_dumps import dump, restore_in_place, url_with_tables
from release.reading import WEBHOOK_SECRET, contents, folder, raytx, unpack, wait_until_ended

SETTINGS = Settings(shards=1, retention_ms=KEPT_MS)
DEADLINE_MS = 15_000
DECIDED = ("ann", agency.NO_CAPTURE_ANSWER, agency.EXPIRED_CARD, agency.BUSY_PRINTER, agency.NO_ADDRESS)
UNDECIDED = (agency.UNAPPROVED, agency.NO_VISA_ANSWER, agency.NO_CARD_ANSWER)


def write(client: Client) -> list[Any]:
    """Leave one trip at each place where it can stop; returns the outcomes, which no webhook has delivered."""
    place, data = client.deployment.place, client.deployment.data_dir
    with socket.socket() as refusing:
        refusing.bind(("127.0.0.1", 0))
        webhooks = {"*": f"http://127.0.0.1:{refusing.getsockname()[1]}/"}
        with TestClient(create_app(client, webhooks=webhooks, webhook_secret=WEBHOOK_SECRET)):
            until(lambda: place.read_note("webhooks.json"))
            trips = [*map(agency.trip_of, DECIDED), agency.trip_of("crowd", agency.SEATS + 1)]
            outcomes = [client.submit("trip", trip, key=trip["traveller"]).outcome(WAIT_S) for trip in trips]
            until(lambda: len(place.read_note("webhooks.json")["waiting"]) == len(trips))
    Operator(client).pause(service="cards", who="ann", reason="outage")
    Operator(client).resume(service="cards", who="ann")
    for traveller in UNDECIDED:
        client.submit("trip", agency.trip_of(traveller), key=traveller, deadline_ms=DEADLINE_MS)
    until(lambda: len(raytx(data, "list", "--parked")["transactions"]) == 2)
    until(lambda: sum(step["state"] == "ASKED" for one in contents(data, every=True)["shown"] for step in one["steps"]) == 2)
    return [[one.key, one.transaction, str(one.status), one.results] for one in outcomes]


def write_and_kill(data: Path) -> None:
    """In a process of its own."""
    client = connect(data, app="release.agency:app_in_outage", settings=SETTINGS)
    Path(f"{data}.told").write_text(json.dumps(write(client)))
    record = place_at(data).record()
    # The owner first: it would record that it has stopped
    for process in (record.owner, *record.processes):
        with suppress(ProcessLookupError):
            os.kill(process.pid, signal.SIGKILL)
    os.kill(os.getpid(), signal.SIGKILL)


def expect(name: str, data: Path, app: str, told: list[Any]) -> None:
    """Store what this version reads in the data, and how it ends the open transactions."""
    found = contents(data, every=True)
    # Every later version finds the deadlines in the past
    time.sleep(DEADLINE_MS / 1000)
    with connect(data, app=app):
        wait_until_ended(data)
    values = {"told": told, "found": found, "ended": contents(data)}
    (folder(name) / f"{name}.json.xz").write_bytes(lzma.compress(json.dumps(values).encode(), preset=9))


def make_directory(scratch: Path) -> None:
    data = scratch / "agency"
    assert subprocess.run([sys.executable, __file__, data], check=False).returncode == -signal.SIGKILL
    pack("agency", data)
    expect("agency", unpack("agency", scratch / "again"), "release.agency:app", json.loads(Path(f"{data}.told").read_text()))


def make_dump(name: str = "sql_agency") -> None:
    with PostgresServer() as server:
        with psycopg.connect(server.url) as connection:
            connection.execute(f"CREATE SCHEMA {name}_tables; SET search_path = {name}_tables; {agency.TABLES}")
        data = url_with_tables(name, server)
        deployment = start_deployment(data, "release.agency:sql_app_in_outage", SETTINGS)
        with closing(connect(data)) as client:
            told = write(client)
        deployment.stop()
        anonymous = json.loads(server.sql(f"SELECT record FROM {name}.deployment")) | {
            "owner": NOBODY, "app_path": ["/srv/apps"], "token_path": "/srv/data/ray.token", "host": "before"}
        server.sql(f"UPDATE {name}.deployment SET record = $json${json.dumps(anonymous)}$json$")
        dump(name, server, folder(name))
    with PostgresServer() as server:
        expect(name, place_at(restore_in_place(name, server)).path, "release.agency:sql_app", told)


if __name__ == "__main__":
    if len(sys.argv) > 1:
        write_and_kill(Path(sys.argv[1]))
    with tempfile.TemporaryDirectory() as directory:
        os.environ["XDG_STATE_HOME"] = directory
        make_directory(Path(directory))
        make_dump()
