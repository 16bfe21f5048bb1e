"""Keeps clients' submits waiting during a reload, instead of refusing them."""

from collections.abc import Callable

import msgspec
from msgspec.structs import replace

from raytx.orchestrator.runtime.gate import Gate
from raytx.orchestrator.wire.messages import ClientBatch


class Hold(msgspec.Struct, frozen=True, array_like=True):
    """Holds the submits of these sagas for a while, or those of all sagas if `sagas` is None."""

    lease_ms: int
    sagas: list[str] | None = None


class HeldRequests:
    """Passes clients' requests on to `handle`, except those that a `Hold` keeps back.

    A shard that is replaced drops its held requests, and the clients send them to the successor.
    """

    def __init__(self, handle: Callable[[ClientBatch], None]) -> None:
        self._handle = handle
        self._gate = Gate(self._release)
        self._sagas: list[str] | None = None
        self._held: list[ClientBatch] = []
        self._keys: set[str] = set()

    def hold(self, hold: Hold) -> None:
        """Begin, change, renew or end the hold."""
        before, self._sagas = self._sagas, hold.sagas
        self._gate.close_for(hold.lease_ms)
        if hold.sagas != before:
            self._release()

    def add(self, batch: ClientBatch) -> None:
        if not self._gate.is_closed:
            self._handle(batch)
            return
        sagas = self._sagas
        self._keys.update(one.key for one in batch.submits if sagas is None or one.saga in sagas)
        # A request about a held key must not overtake the submit, or the key would be unknown.
        passed, held = self._part(batch, is_held=False), self._part(batch, is_held=True)
        if not held.empty:
            self._held.append(held)
        self._handle(passed)

    def _part(self, batch: ClientBatch, *, is_held: bool) -> ClientBatch:
        return replace(
            batch,
            submits=[one for one in batch.submits if (one.key in self._keys) is is_held],
            cancels=[one for one in batch.cancels if (one.key in self._keys) is is_held],
            lookups=[one for one in batch.lookups if (one.key in self._keys) is is_held],
            signals=[one for one in batch.signals if (one.key in self._keys) is is_held],
            acts=[] if is_held else batch.acts,
        )

    def _release(self) -> None:
        held, self._held, self._keys = self._held, [], set()
        for batch in held:
            self.add(batch)
