"""The requests of `Tx.start` and `Tx.signal`: after-commit steps that raytx itself performs."""

from __future__ import annotations

import msgspec

from raytx.wire.batches import BATCH_FLOW
from raytx.wire.messages import Wire


class StartStep(Wire, frozen=True, tag="start"):
    key: str
    flow: str
    input: bytes
    # If this is not 0, the transaction sleeps until this time, in Unix ms.
    at_ms: int = 0
    # How many earlier starts of the same flow have this key.
    earlier_starts: int = 0
    # Whether a batch starts its `then` with this step.
    ends_batch: bool = False

    @property
    def is_batch(self) -> bool:
        return self.flow == BATCH_FLOW


class SignalStep(Wire, frozen=True, tag="signal"):
    key: str
    event: str
    item: str
    body: bytes


_DECODER = msgspec.msgpack.Decoder(StartStep | SignalStep)


def decode_send(request: bytes) -> StartStep | SignalStep:
    """Decode the request of a step of the kind `SEND`."""
    found: StartStep | SignalStep = _DECODER.decode(request)
    return found
