"""An operator who erases ended transactions during the faults."""

from __future__ import annotations

from collections.abc import Iterable

from raytx.testing.simulation.callers.operator import WHO, WHY
from raytx.testing.simulation.clusters.cluster import SimulatedCluster
from raytx.wire.erasure import ForgetRequest
from raytx.wire.log_messages import AppendResult, AppendStatus
from raytx.wire.records import Ended, Record


class ErasingOperator:
    def __init__(self, cluster: SimulatedCluster) -> None:
        self._cluster = cluster
        cluster.on_stored.append(self._stored)
        cluster.plan_faults("erasure", cluster.options.erasures, self._erase)

    def _stored(self, records: Iterable[tuple[Record, AppendResult]]) -> None:
        for record, result in records:
            if isinstance(record, Ended) and result.status is AppendStatus.STORED:
                self._erase_at_once(record.transaction)

    def _erase(self) -> None:
        """Ask to erase about half of the transactions. The log must refuse the open ones."""
        cluster = self._cluster
        rng = self._cluster.rng
        chosen = [
            txn for txn in cluster.stores.read_log().transactions if rng.between("gone", 0, 1)
        ]
        self._forget(chosen, compacts=rng.between("compact", 0, 1) > 0)

    def _erase_at_once(self, transaction: str) -> None:
        """Race an erasure against the last messages of its transaction."""
        if self._cluster.faulty and self._cluster.rng.hits("prompt erasure", 0.8):
            self._forget([transaction], compacts=False)

    def _forget(self, transactions: list[str], *, compacts: bool) -> None:
        cluster = self._cluster
        request = ForgetRequest(transactions, WHO, WHY, cluster.wall_ms, compacts)
        cluster.plan(0, lambda: cluster.client.forget(request))
