"""A provider that outlives a restore, and that forgets an idempotency key after a day."""

from __future__ import annotations

from collections import Counter
from typing import NamedTuple

from raytx.actors.runtime.handlers.call import Call
from raytx.orchestrator.core.recovery.served_requests import confirmation
from raytx.testing.simulation.clusters.cluster import SimulatedCluster
from raytx.wire.messages import Kind
from simulation.engine.operations.orders import lineage_of, order_of, purchase_of

KEYS_KEPT_MS = 24 * 3_600_000


class ProviderRequest(NamedTuple):
    """A request that a provider has accepted.

    `order` names the customer's order. Unlike the call's keys, raytx has no part in that name.
    `body` is known only for a prepare.
    """

    wall_ms: int
    kind: Kind
    call: Call
    order: str
    body: bytes = b""

    @property
    def work(self) -> str:
        """What the customer gets. An order may send any number of similar messages."""
        step = self.call.step
        if self.kind is Kind.PERFORM:
            return f"{self.order} {step}"
        return f"{order_of(self.order)} {purchase_of(step)}"


def request_of(cluster: SimulatedCluster, kind: Kind, call: Call) -> ProviderRequest:
    """Describe a request that arrives at its provider now."""
    step = call.transaction, call.step
    bodies = (body for effect, body in cluster.outside.effects.items() if effect[1:] == step)
    body = next(bodies, b"") if kind is Kind.PREPARE else b""
    return ProviderRequest(cluster.wall_ms, kind, call, lineage_of(cluster, call.transaction), body)


class Payments:
    """The effects of `async def` handlers: a prepare authorizes, and a commit captures.

    Attributes:
        charges: the prepares for each piece of work. Many providers charge at once for each of
            them, and refund it on its rollback.
    """

    def __init__(self, before_restore: list[ProviderRequest]) -> None:
        # Whether the latest authorization of each `Call.reference` is captured.
        self._is_captured: dict[str, bool] = {}
        # The request for each piece of work that is paid or performed.
        self._served: dict[str, ProviderRequest] = {}
        self._voided: set[str] = set()
        self._keys: set[str] = set()
        self._bodies: dict[str, bytes] = {}
        self.charges = Counter[str]()
        # Only these keys expire. The clock also skips days between two attempts of one call.
        self._old_keys_ms: dict[str, int] = {}
        for request in before_restore:
            self.apply(request)
        self._keys.clear()
        self.served_before = list(self._served.values())
        self._prepares_before = [request for request in before_restore if request.body]
        self._voided_before = set(self._voided)
        self._old_keys_ms = {
            request.call.idempotency_key: request.wall_ms for request in reversed(before_restore)
        }

    def served_steps(self, key_prefix: str) -> list[str]:
        calls = (request.call for request in self._served.values())
        return [call.step for call in calls if call.idempotency_key.startswith(key_prefix)]

    def has_served(self, lineage: str) -> bool:
        """Whether a search by customer finds anything that the lost run has got for an order."""
        return any(request.order == lineage for request in self.served_before)

    def has_paid_other_attempt(self, lineage: str) -> bool:
        """Whether a search by customer finds a payment under the keys of another attempt."""
        paid = (request.order for request in self.served_before if request.kind is Kind.COMMIT)
        return any(other != lineage and order_of(other) == order_of(lineage) for other in paid)

    def confirmations(self, key_prefix: str) -> set[str]:
        """Return the findings that an operator may give after comparing the served requests."""
        prepares = (
            one for one in self._prepares_before if one.call.reference.startswith(key_prefix)
        )
        return {confirmation(one.call.step, one.body) for one in prepares}

    def has_voided(self, key_prefix: str) -> bool:
        return any(key.startswith(key_prefix) for key in self._voided_before)

    def recognizes(self, request: ProviderRequest) -> bool:
        """Whether the request repeats one from before the restore, whose key is still known."""
        seen_ms = self._old_keys_ms.get(request.call.idempotency_key)
        return seen_ms is not None and request.wall_ms - seen_ms < KEYS_KEPT_MS

    def apply(self, request: ProviderRequest) -> str:
        """Carry a request out, and return the harm that it does, or ""."""
        kind = request.kind
        call = request.call
        work = request.work
        is_repeat = call.idempotency_key in self._keys or self.recognizes(request)
        self._keys.add(call.idempotency_key)
        # A late copy of a request that has changed before the capture is no further change.
        is_same = request.body == self._bodies.get(call.idempotency_key)
        self._bodies[call.idempotency_key] = request.body
        if is_repeat:
            is_paid = self._is_captured.get(call.reference)
            return "" if is_same or not is_paid else f"{work} is booked with another request"
        if kind is Kind.ROLLBACK:
            self._voided.update({call.reference} & self._is_captured.keys())
            is_captured = self._is_captured.pop(call.reference, False)
            return f"the captured payment for {work} is voided" if is_captured else ""
        if kind is Kind.PREPARE:
            self._is_captured[call.reference] = False
            self.charges[work] += 1
            return ""
        if kind is Kind.COMMIT:
            if self._is_captured.get(call.reference) is not False:
                is_held = call.reference in self._is_captured
                return "" if is_held else f"{work} is committed, but its authorization is void"
            self._is_captured[call.reference] = True
        if work in self._served:
            return f"{work} is {'charged' if kind is Kind.COMMIT else 'performed'} twice"
        self._served[work] = request
        return ""
