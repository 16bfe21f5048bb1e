"""Decides whether a message is an envelope from raytx, before anything runs."""

import json
from collections.abc import Callable
from dataclasses import dataclass

from .envelope import (
    Answer,
    Envelope,
    MalformedError,
    Outcome,
    Reason,
    Response,
    Secrets,
    parse,
    rejection,
)


@dataclass(frozen=True, slots=True)
class Reception:
    secrets: Secrets
    bytes_max: int

    def admit(self, method: str, header: Callable[[str], str], body: bytes) -> Envelope | Response:
        """Return the envelope, or else the response. `body` may be cut off beyond `bytes_max`."""
        if method != "POST":
            return rejection(405, "this path takes only POST requests from raytx")
        if len(body) > self.bytes_max:
            return rejection(413, self._too_large())
        identity, timestamp, signatures = (
            header(f"webhook-{name}") for name in ("id", "timestamp", "signature")
        )
        if not self.secrets.have_signed(identity, timestamp, signatures, body):
            return rejection(401, "the signature does not match Join's `secret`")
        try:
            return parse(body)
        except MalformedError as error:
            return rejection(400, str(error))

    def admit_later(self, body: bytes) -> tuple[Envelope, Answer | None]:
        """Return an envelope from the mailbox, and its refusal if its requests must not run."""
        refusal = Answer(Outcome.REFUSED, self._too_large(), reason=Reason.TOO_LARGE)
        try:
            if len(body) <= self.bytes_max:
                return parse(body), None
        except MalformedError as error:
            refusal = Answer(Outcome.REFUSED, str(error), reason=Reason.MALFORMED)
        return parse(json.dumps(json.loads(body) | {"requests": []}).encode()), refusal

    def _too_large(self) -> str:
        return f"the envelope exceeds Join's `bytes_max` of {self.bytes_max:,}"
