"""An HTTP server for the provider that the manual's shop calls, which keeps its own books."""

import json
import threading
from contextlib import suppress
from dataclasses import dataclass
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from typing import override


@dataclass
class Hold:
    card: str
    cents: int
    state: str = "held"


class ShopProvider(ThreadingHTTPServer):
    """Carries out each idempotency key once.

    Attributes:
        before_answering: by path, a function that gets the status, and returns the one to send.
    """

    def __init__(self):
        super().__init__(("127.0.0.1", 0), _Handler)
        self.url = f"http://127.0.0.1:{self.server_port}"
        self.holds = {}
        self.mails = []
        self.before_answering = {}
        self._statuses = {}
        self._lock = threading.Lock()
        threading.Thread(target=self.serve_forever).start()

    @override
    def server_close(self):
        self.shutdown()
        super().server_close()

    def books(self):
        with self._lock:
            return sorted((hold.card, hold.state, hold.cents) for hold in self.holds.values())

    def answer(self, path, key, body):
        with self._lock:
            if key not in self._statuses:
                self._statuses[key] = self._carry_out(path, body)
        return self.before_answering.get(path, int)(self._statuses[key])

    def _carry_out(self, path, body):
        hold = self.holds.get(body.get("reference"))
        match path, hold and hold.state:
            case "/mails", _:
                self.mails.append(body["text"])
            case "/holds", None if body["card"] != "declined":
                self.holds[body["reference"]] = Hold(body["card"], body["cents"])
            case "/captures", "held" if hold.card == "lapsed":
                return 400
            case "/captures", "held":
                hold.state = "captured"
            case "/voids", "held":
                hold.state = "voided"
            case "/refunds", "captured":
                hold.cents -= body.get("cents", hold.cents)
            case _:
                return 402 if path in {"/holds", "/captures"} else 404
        return 200


class _Handler(BaseHTTPRequestHandler):
    server: ShopProvider

    def do_POST(self):
        body = json.loads(self.rfile.read(int(self.headers["Content-Length"])))
        status = self.server.answer(self.path, self.headers["Idempotency-Key"], body)
        # The test may have killed the caller.
        with suppress(ConnectionError):
            self.send_response(status)
            self.end_headers()

    @override
    def log_message(self, *_):
        pass
