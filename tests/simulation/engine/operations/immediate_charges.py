"""Checks the lost orders that another process repeats, so that nothing tells raytx of their past.

Their provider is the worst kind: it charges in the prepare, and refunds in the rollback.
"""

from __future__ import annotations

from collections.abc import Iterable

from raytx.admin.data.lost_payments import orders_of_payments
from raytx.orchestrator.wire.messages import Kind
from raytx.orchestrator.wire.replacements import plain_name
from raytx.testing.simulation.clusters.cluster import SimulatedCluster
from raytx.testing.simulation.observers.guarantees import Guarantee
from simulation.engine.observers.situations import Situation
from simulation.engine.operations.payments import ProviderRequest
from simulation.engine.place import SimulatedPlace


class ImmediateCharges:
    """`orders` has the ids of the lost runs that are repeated in this way."""

    def __init__(
        self, cluster: SimulatedCluster, before_restore: Iterable[ProviderRequest]
    ) -> None:
        self.orders: set[str] = set()
        self._cluster = cluster
        self._keys: set[str] = set()
        # The work that each `Call.reference` has paid for or performed, unless it is refunded.
        self._served: dict[str, str] = {}
        self._refunded: set[str] = set()
        for request in before_restore:
            self._apply(request)
        self._served_before = set(self._served)
        self._refunded_before = set(self._refunded)
        cluster.final_checks.append(self._check_charges)

    def covers(self, lineage: str) -> bool:
        return lineage.partition("/")[0] in self.orders

    def on_request(self, request: ProviderRequest) -> None:
        reference = request.call.reference
        if request.call.idempotency_key in self._keys:
            self._cluster.reach(Situation.REPEAT_RECOGNIZED)
        self._apply(request)
        if request.kind is Kind.COMMIT and reference not in self._served:
            self._check_unpaid(request)

    def _apply(self, request: ProviderRequest) -> None:
        call = request.call
        if call.idempotency_key in self._keys:
            return
        self._keys.add(call.idempotency_key)
        if request.kind is Kind.ROLLBACK:
            if self._served.pop(call.reference, None):
                self._refunded.add(call.reference)
        elif request.kind is not Kind.COMMIT:
            self._served[call.reference] = request.work

    def _check_unpaid(self, commit: ProviderRequest) -> None:
        """An operator who looks up the refunds of the lost window must find this order."""
        cluster = self._cluster
        found = orders_of_payments(SimulatedPlace(cluster.stores), sorted(self._refunded_before))
        if any(one.is_relied_on and one.transaction == commit.call.transaction for one in found):
            cluster.reach(Situation.UNPAID_FOUND)
        else:
            text = f"after a restore, {commit.work} commits unpaid, and `raytx reconcile` misses it"
            cluster.violation(Guarantee.ATOMIC, text)

    def _check_charges(self) -> None:
        """Only a lost replacement may pay twice, and the operator must find that payment."""
        cluster = self._cluster
        lost = self._served.keys() & self._served_before
        repeated = sorted(self._served.keys() - lost)
        if not repeated:
            return
        found = orders_of_payments(SimulatedPlace(cluster.stores), sorted(self._served))
        surplus = {one.reference for one in found if one.is_surplus}
        for reference in repeated:
            work = self._served[reference]
            earlier = {one for one in lost if self._served[one] == work}
            if reference in surplus:
                text = f"`raytx reconcile` advises a refund of the repeat's own payment for {work}"
                cluster.violation(Guarantee.ATOMIC, text)
            elif any(one not in surplus or plain_name(one) == one for one in earlier):
                text = f"after a restore, a repeat from another process pays for {work} twice"
                cluster.violation(Guarantee.EXACTLY_ONCE, text)
            elif earlier:
                cluster.reach(Situation.SECOND_PAYMENT_FOUND)
