"""Data written by commit bc56c65, without saga definitions, opens and runs on both engines."""

from __future__ import annotations

import json
import queue
import threading
from collections.abc import Iterator
from contextlib import contextmanager
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from typing import Any

import pytest
from starlette.testclient import TestClient

from polling import WAIT_S
from raytx import connect
from raytx import Client, Operator
from raytx.orchestrator.storage.engines import place_at
from raytx.serve import create_app
from release import agency
from release.postgres_dumps import restore_in_place
from release.reading import (
    OF_BC56C65,
    WEBHOOK_SECRET,
    contents,
    expected,
    raytx,
    unpack,
    wait_until_ended,
)
from release.stored_formats import lasting, lost

# The step at which each trip stopped, and the state of that step.
STOPPED = {
    agency.UNAPPROVED: ("approve", ""), agency.NO_VISA_ANSWER: ("visa", "ASKED"), agency.NO_CARD_ANSWER: ("charge", "ASKED"),
    agency.NO_CAPTURE_ANSWER: ("charge", "PREPARED"), agency.EXPIRED_CARD: ("charge", "PREPARED"),
    agency.BUSY_PRINTER: ("ticket", ""), agency.NO_ADDRESS: ("ticket", "")}
PARKED = {agency.EXPIRED_CARD, agency.NO_ADDRESS}


@pytest.mark.parametrize("name", OF_BC56C65)
def test_the_data_holds_open_asked_and_parked_steps(name: str) -> None:
    found = expected(name)["found"]
    steps = {row["key"]: {step["step"]: step["state"] for step in shown["steps"]} for row, shown in zip(
        found["transactions"], found["shown"], strict=True)}
    assert {key: (step, steps[key][step]) for key, (step, _) in STOPPED.items()} == STOPPED
    assert {row["key"] for row in found["transactions"] if row["parked"]} == PARKED
    assert found["audit"]["open"] == len(STOPPED)


def test_the_directory_of_a_killed_deployment_still_works(tmp_path: Path) -> None:
    go_on("agency", unpack("agency", tmp_path), "release.agency:app")


def test_the_database_of_a_stopped_deployment_still_works(postgres: Any) -> None:
    go_on("sql_agency", place_at(restore_in_place("sql_agency", postgres)).path, "release.agency:sql_app")


def go_on(name: str, data: Path, app: str) -> None:
    then = expected(name)
    assert lost(then["found"], contents(data, every=True)) == []
    with connect(data, app=app, in_process=True) as client:
        wait_until_ended(data)
        ended = contents(data)
        assert lost(lasting(then["ended"]), lasting(ended)) == []
        assert lost(then["ended"]["audit"], ended["audit"]) == []
        for key, transaction, status, results in then["told"]:
            outcome = client.submit("trip", agency.trip_of(key, agency.SEATS + 1 if key == "crowd" else 2), key=key).outcome(WAIT_S)
            assert (outcome.transaction, outcome.status) == (transaction, status)
            # After a restart, bc56c65 itself lacks the result of a step whose commit is parked
            assert lost(results, outcome.results) in ([], ["/charge is gone"] if key == agency.EXPIRED_CARD else [])
        assert delivered_webhooks(client, len(ended["transactions"])) == {row["key"] for row in ended["transactions"]}
        for row in raytx(data, "list", "--parked")["transactions"]:
            done = Operator(client).resolve(row["transaction"], STOPPED[row["key"]][0], who="ann", reason="done by hand")
            assert done.done == "done", done
        assert client.submit("trip", agency.trip_of("bob"), key="new").outcome(WAIT_S).committed
        wait_until_ended(data, parked_too=True)
    audit = raytx(data, "audit")
    assert (audit["ok"], audit["open"], audit["totals"]["free"]) == (True, 0, agency.SEATS - 2 * 6)


def delivered_webhooks(client: Client, count: int) -> set[str]:
    """The keys of the first webhooks that a server sends, both pending and newly decided."""
    keys: set[str] = set()
    with receiver() as (url, events), TestClient(create_app(client, webhooks={"*": url}, webhook_secret=WEBHOOK_SECRET)):
        while len(keys) < count:
            keys.add(events.get(timeout=WAIT_S)["data"]["key"])
    return keys


@contextmanager
def receiver() -> Iterator[tuple[str, queue.Queue[Any]]]:
    events: queue.Queue[Any] = queue.Queue()

    class Handler(BaseHTTPRequestHandler):
        def do_POST(self) -> None:
            event = json.loads(self.rfile.read(int(self.headers["content-length"])))
            self.send_response(204)
            self.end_headers()
            events.put(event)

    with ThreadingHTTPServer(("127.0.0.1", 0), Handler) as server:
        threading.Thread(target=server.serve_forever, args=(0.01,)).start()
        try:
            yield f"http://127.0.0.1:{server.server_port}/", events
        finally:
            server.shutdown()
