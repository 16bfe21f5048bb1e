"""Plays the part of raytx: signs envelopes, holds their claims, and finishes their transactions."""

import base64
import hmac
import json
from contextlib import ExitStack, suppress
from itertools import count
from uuid import uuid4

import psycopg

KEY = b"a secret of at least 24 bytes"
SECRET = f"whsec_{base64.b64encode(KEY).decode()}"
_numbers = count(1)


def request(target="/jobs", method="POST", body=b"", **more) -> dict:
    encoded = base64.b64encode(body).decode()
    return {"method": method, "target": target, "headers": [], "body": encoded, **more}


def signed(body: bytes, key: bytes = KEY) -> dict[str, str]:
    signature = base64.b64encode(hmac.digest(key, b"1.2." + body, "sha256")).decode()
    return {"webhook-id": "1", "webhook-timestamp": "2", "webhook-signature": f"v1,{signature}"}


def statuses(answer: dict) -> list[int]:
    return [response["status"] for response in answer["responses"]]


class Coordinator(ExitStack):
    """`url` is a superuser's, and `http` is an httpx2 client for the app."""

    def __init__(self, url: str, http) -> None:
        super().__init__()
        self.http = http
        self.name = ""
        self.other = self.enter_context(psycopg.connect(url, autocommit=True))
        self.own = self.enter_context(psycopg.connect(url, autocommit=True, user="raytx_shop"))
        self.callback(self._clean_up)

    def envelope(self, *requests: dict, **fields) -> dict:
        self.name = f"raytx:'\\;{uuid4().hex}"
        number = next(_numbers)
        receipt = ["st'ore", self.name, self.name, "1", str(number)]
        return {
            "claim": number,
            "session": "raytx:it's",
            "lock_timeout_ms": 10_000,
            "timeout_ms": 30_000,
            "prepare": {
                "name": self.name,
                "role": "raytx_shop",
                "schema": "own",
                "receipt": receipt,
            },
            "requests": list(requests),
            **fields,
        }

    def post(self, envelope: dict) -> dict:
        body = json.dumps(envelope).encode()
        response = self.http.post("/_raytx/v1", content=body, headers=signed(body))
        assert response.headers["raytx-claim"] == str(envelope["claim"]), response.text
        return response.json()

    def claimed(self, envelope: dict) -> dict:
        self.own.execute("SELECT pg_advisory_lock(%s)", [envelope["claim"]])
        try:
            return self.post(envelope)
        finally:
            self.own.execute("SELECT pg_advisory_unlock(%s)", [envelope["claim"]])

    def send(self, *requests: dict, **fields) -> dict:
        return self.claimed(self.envelope(*requests, **fields))

    def prepare(self, *requests: dict, **fields) -> dict:
        answer = self.send(*requests, **fields)
        assert answer["outcome"] == "prepared", answer
        return answer

    def finish(self, verb: str, name: str = "") -> None:
        name = psycopg.sql.Literal(name or self.name).as_string(self.own)
        self.own.execute(f"{verb} PREPARED {name}")

    def commit(self) -> list[str]:
        self.finish("COMMIT")
        return self.take_notes()

    def abort(self) -> list[str]:
        self.finish("ROLLBACK")
        return self.take_notes()

    def notes(self) -> list[str]:
        return sorted(name for (name,) in self.other.execute("SELECT name FROM notes"))

    def take_notes(self) -> list[str]:
        return sorted(name for (name,) in self.other.execute("DELETE FROM notes RETURNING name"))

    def prepared(self) -> list[str]:
        return [name for (name,) in self.other.execute("SELECT gid FROM pg_prepared_xacts")]

    def _clean_up(self) -> None:
        # A test may have crashed the server.
        with suppress(psycopg.OperationalError):
            for name in self.prepared():
                self.finish("ROLLBACK", name)
