"""Keeps clients' submits waiting during a reload, instead of refusing them."""

from collections.abc import Callable

import msgspec
from msgspec.structs import replace

from raytx.runtime.gate import Gate
from raytx.wire.messages import ClientBundle


class Freeze(msgspec.Struct, frozen=True, array_like=True):
    """Delays the submits of these flows for a while, or those of all flows if `sagas` is None."""

    lease_ms: int
    sagas: list[str] | None = None
    # Whether flows also wait before they prepare their databases.
    delays_seals: bool = False


class WaitingSubmits:
    """Passes clients' requests on to `handle`, except those that a `Freeze` keeps back.

    A shard that is replaced drops its waiting requests, and the clients send them to the successor.
    """

    def __init__(self, handle: Callable[[ClientBundle], None]) -> None:
        self._handle = handle
        self._gate = Gate(self._release)
        self._flows: list[str] | None = None
        self._waiting: list[ClientBundle] = []
        self._keys: set[str] = set()

    def freeze(self, freeze: Freeze) -> None:
        """Begin, change, renew or end the freeze."""
        before = self._flows
        self._flows = freeze.sagas
        self._gate.close_for(freeze.lease_ms)
        if freeze.sagas != before:
            self._release()

    def add(self, bundle: ClientBundle) -> None:
        if not self._gate.is_closed:
            self._handle(bundle)
            return
        flows = self._flows
        self._keys.update(
            submit.key for submit in bundle.submits if flows is None or submit.flow in flows
        )
        # A request about a waiting key must not overtake the submit, or the key would be unknown.
        passed = self._part(bundle, waits=False)
        waiting = self._part(bundle, waits=True)
        if not waiting.empty:
            self._waiting.append(waiting)
        self._handle(passed)

    def _part(self, bundle: ClientBundle, *, waits: bool) -> ClientBundle:
        return replace(
            bundle,
            submits=[submit for submit in bundle.submits if (submit.key in self._keys) is waits],
            cancels=[cancel for cancel in bundle.cancels if (cancel.key in self._keys) is waits],
            lookups=[lookup for lookup in bundle.lookups if (lookup.key in self._keys) is waits],
            signals=[signal for signal in bundle.signals if (signal.key in self._keys) is waits],
            acts=[] if waits else bundle.acts,
        )

    def _release(self) -> None:
        waiting = self._waiting
        self._keys = set()
        self._waiting = []
        for bundle in waiting:
            self.add(bundle)
