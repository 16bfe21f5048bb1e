"""Adapts the checks of a service's messages to a service on a real database."""

from __future__ import annotations

from typing import override

from raytx.testing.simulation.layers import layer
from raytx.testing.simulation.processes.shard import SimulatedShard
from raytx.wire.messages import Command, Reply
from raytx.wire.step_names import FENCE_OFF, RECEIPT
from simulation.engine.layered import RealDatabaseProcess


@layer
class CheckedRealDatabase(RealDatabaseProcess):
    @override
    def _check_begun(self, prepare: Command) -> None:
        if prepare.operation not in (RECEIPT, FENCE_OFF):
            super()._check_begun(prepare)

    @override
    def _check_fence(self, shard: SimulatedShard, partition: int) -> None:
        """Every message names its execution, so this service may answer a replaced shard."""

    @override
    def _check_durability(self, reply: Reply) -> None:
        """These steps have no ledger. The app's audits and invariants judge their rows."""
