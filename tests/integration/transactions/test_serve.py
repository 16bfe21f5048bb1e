"""Orders over HTTP on a real deployment: by the command `raytx serve`, and by Ray Serve."""

from __future__ import annotations

import json
import re
import subprocess
import sys
import threading
import time
from collections import Counter
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from queue import Queue
from socket import create_server

import httpx2
import pytest

from child_processes import ChildProcess
from integration.shop import Shop, order
from polling import WAIT_S
from raytx import FaultSettings, Settings
from raytx.serve import ray_serve_app

ORDERS = "/v1/flows/place_order/transactions"
SECRET = "whsec_MfKQ9r8GKYqrTwjUPD8ILPZIo2LaLaSw"
# The latency is long enough for the server to stop while an order is open.
SETTINGS = Settings(faults={"shipping": FaultSettings(latency_ms=1_000)})


@contextmanager
def receiver() -> Iterator[tuple[str, Queue[dict]]]:
    """A server that receives webhooks."""
    events: Queue[dict] = Queue()

    class Handler(BaseHTTPRequestHandler):
        def do_POST(self) -> None:
            events.put(json.loads(self.rfile.read(int(self.headers["Content-Length"]))))
            self.send_response(204)
            self.end_headers()

        def log_message(self, *_) -> None: ...

    with ThreadingHTTPServer(("127.0.0.1", 0), Handler) as server:
        threading.Thread(target=server.serve_forever, daemon=True).start()
        yield f"http://127.0.0.1:{server.server_port}/outcomes", events
        server.shutdown()


@contextmanager
def running_api(shop: Shop, *options: str) -> Iterator[tuple[httpx2.Client, Callable[[], None]]]:
    """Run `raytx serve`; `end` sends SIGTERM, which must shut it down cleanly."""
    command = [sys.executable, "-m", "raytx.cli.main", "serve", "--port", "0", *options]
    with ChildProcess(
        [*command, "--data", str(shop.deployment.data_dir)], stdout=subprocess.PIPE, text=True
    ) as process:
        assert process.stdout is not None
        try:
            url = re.search(r"http://\S+", process.stdout.readline())[0]
            token = (shop.deployment.data_dir / "api.token").read_text()
            headers = {"Authorization": f"Bearer {token}"}
            with httpx2.Client(base_url=url, headers=headers, timeout=WAIT_S) as http:
                yield http, process.terminate
        finally:
            process.terminate()
            assert process.wait(WAIT_S) == 0


def test_orders_are_placed_through_raytx_serve(shop: Shop, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("RAYTX_WEBHOOK_SECRET", SECRET)
    with receiver() as (url, events), running_api(shop, "--webhook", url) as (http, end):
        key = {"Idempotency-Key": "http-1"}
        body = order("http-1")
        first = http.post(ORDERS, json=body, headers=key)
        assert first.status_code == 201
        assert first.json()["status"] == "COMMITTED"
        assert http.post(ORDERS, json=body, headers=key).json() == first.json()
        other = http.post(ORDERS, json=order("http-2"), headers=key)
        assert other.status_code == 409
        assert other.json()["code"] == "E_KEY_CONFLICT"
        assert http.get(first.headers["location"]).json()["results"] == first.json()["results"]
        short = http.post(
            ORDERS, json=order(quantity=2_000_000), headers={"Idempotency-Key": "http-3"}
        )
        assert short.status_code == 200
        assert short.json()["code"] == "OUT_OF_STOCK"
        got = [events.get(timeout=WAIT_S) for _ in range(2)]
        with ThreadPoolExecutor(1) as thread:
            key = {"Idempotency-Key": "http-4"}
            waiting = thread.submit(
                http.post, f"{ORDERS}?wait=60", json=order("http-4"), headers=key
            )
            while http.get("/v1/transactions?key=http-4").status_code != 200:
                time.sleep(0.01)
            end()
            # On a slow machine, the order may be decided before the server stops.
            assert waiting.result(WAIT_S).status_code in {201, 202}
    assert shop.client.lookup(key="http-4").outcome(WAIT_S).committed
    assert Counter(event["type"] for event in got) == Counter(
        ["transaction.committed", "transaction.aborted"]
    )
    assert first.json() in [event["data"] for event in got]


@pytest.mark.needs_ray
def test_orders_are_placed_through_ray_serve(shop: Shop) -> None:
    serve = pytest.importorskip("ray.serve", reason="needs pip install 'ray[serve]'")
    with create_server(("127.0.0.1", 0)) as free:
        port = free.getsockname()[1]
    serve.start(http_options={"host": "127.0.0.1", "port": port})
    try:
        serve.run(ray_serve_app(shop.deployment.data_dir), route_prefix="/raytx")
        with httpx2.Client(base_url=f"http://127.0.0.1:{port}/raytx", timeout=WAIT_S) as http:
            answer = http.post(
                ORDERS, json=order("serve-1"), headers={"Idempotency-Key": "serve-1"}
            )
            assert answer.status_code == 201
            assert answer.json()["status"] == "COMMITTED"
            assert answer.headers["location"].startswith("/raytx/v1/transactions/")
    finally:
        serve.shutdown()
