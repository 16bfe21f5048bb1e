"""Flows over a web service with `stays_open`, with the envelopes and events that a release has exchanged for them.

From the folder `tests`, with a Python that has a release installed, this stores them in the folder of that release:

    PYTHONPATH=. python -m release.open_envelopes COMMIT
"""

import base64
import hmac
import json
import sys
from collections.abc import Callable
from contextlib import suppress

from cryptography.hazmat.primitives.ciphers.aead import AESGCM

from databases.banks import sql
from polling import until
from raytx import Abort, StepError
from release.envelopes import linked, signature_headers, store, stored, summary
from web_services.web_banks import SECRET, WebBanksRig

NONCE_BYTES = 12


async def one_write(tx):
    return await tx.step("east.add", (1, 5))


async def undone_writes(tx):
    """Undo a write, read, survive a refusal, and send requests that refer to each other."""
    await tx.step("east.add", (1, 1))
    with suppress(Abort):
        async with tx.attempt():
            await tx.step("east.add", (1, 16))
            raise Abort("NO")
    balance = await tx.step("east.read", 1)
    with suppress(StepError):
        await tx.step("east.add", (1, -500))
    return [balance, await tx.step("east.call", "linked")]


async def abort(tx):
    await tx.step("east.add", (1, 5))
    await tx.step("east.add", (1, 7))
    raise Abort("NO")


FLOWS = {flow.__name__: flow for flow in (one_write, undone_writes, abort)}


class Tap:
    """Stands before the east bank's middleware, and notes what passes through one open transaction.

    `replace` gets each event of the middleware, and returns the event that raytx receives.
    """

    def __init__(
        self, rig: WebBanksRig, replace: Callable[[dict], dict] = lambda event: event
    ) -> None:
        self._url, self._joined, self._replace = rig.east.url, rig.site.joined, replace
        self.headers, self.response_headers, self.has_ended = {}, {}, False
        # The envelopes as text, the rows that have carried all but the first, and the middleware's events
        self.envelopes, self.rows, self.events = [], [], []

    def __call__(self, environ, start_response):
        def start(status, headers):
            self.response_headers = {name.lower(): value for name, value in headers}
            write = start_response(status, headers)
            return lambda part: write(self._passed(part))

        assert not self.envelopes, "the flow has opened a second transaction"
        self.headers = signature_headers(environ)
        self.envelopes.append(environ["wsgi.input"].getvalue().decode())
        parts = [self._passed(part) for part in self._joined(environ, start)]
        self.has_ended = True
        return parts

    def _passed(self, part: bytes) -> bytes:
        passed = []
        for event in events_in(part.decode().splitlines()):
            if self.events:
                self._note_next_envelope()
            self.events.append(event)
            passed.append(f"data: {json.dumps(self._replace(event))}\n\n")
        return "".join(passed).encode()

    def _note_next_envelope(self) -> None:
        """The row stays visible until raytx has the answer to its envelope. A rollback has no row."""
        last = json.loads(self.envelopes[-1])
        if row := sql(
            self._url,
            f"SELECT to_json(r) FROM raytx_receipts r WHERE identity = '(next) {last['claim']}'",
        ):
            self.rows.append(row)
            self.envelopes.append(envelope_in(row, last["open"]["key"]))


def events_in(lines):
    return (json.loads(line.removeprefix("data:")) for line in lines if line.startswith("data:"))


def envelope_in(row: dict, key: str) -> str:
    """Decrypt a row and check its signature as the protocol's page says, without the code of either package."""
    hidden = bytes.fromhex(row["steps"].removeprefix("\\x"))
    signature, _, body = (
        AESGCM(bytes.fromhex(key))
        .decrypt(hidden[:NONCE_BYTES], hidden[NONCE_BYTES:], None)
        .partition(b"\n")
    )
    digest = hmac.digest(
        base64.b64decode(SECRET.removeprefix("whsec_")),
        f"{row['identity']}.0.".encode() + body,
        "sha256",
    )
    assert b"v1," + base64.b64encode(digest) in signature.split()
    return body.decode()


def result_through(tap: Tap, rig: WebBanksRig, name: str) -> list:
    rig.east.stays_open, rig.east.scripts["linked"], rig.site.joined = True, linked, tap
    result = summary(rig, rig.run(FLOWS[name]))
    until(lambda: tap.has_ended)
    return result


def recorded(rig: WebBanksRig, name: str) -> dict:
    result = result_through(tap := Tap(rig), rig, name)
    assert tap.events[0]["outcome"] == "open", tap.events
    return {
        part: getattr(tap, part)
        for part in ("headers", "response_headers", "envelopes", "rows", "events")
    } | {"result": result}


if __name__ == "__main__":
    store(stored(sys.argv[1], "open_envelopes"), FLOWS, recorded)
