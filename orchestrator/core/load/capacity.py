"""Decides whether a shard has room for a new transaction of a flow."""

from __future__ import annotations

from typing import Final

from raytx.orchestrator.core.core_call import CoreCall
from raytx.orchestrator.core.load.admission import NO_NEEDS, Needs, retry_after_ms
from raytx.orchestrator.core.load.service_limits import Overload, ServiceLimits
from raytx.orchestrator.core.state.open_transactions import PARKED_PER_SLOT, OpenTransactions
from raytx.wire.messages import Parent, SubmitRequest

_SHARD_IS_FULL: Final = "the shard has reached its limit of open transactions"

# Each limit is one in this many parts of the shard's slots. The steps that wait for one service,
# or for the external calls of one operation, must leave room for other transactions.
SERVICE_PARTS = 2
OPERATION_PARTS = 4
# A flow may have this many children or ticks even if a backlog has filled their bulkheads.
STARTED_PARTS = 64
# Transactions that are being paced are in no bulkhead yet, so they get a limit of their own.
PACED_PARTS = 8


class Capacity:
    """The limits of one shard, which all follow from `open_max`.

    Attributes:
        needs: the services of each flow, in the version that new transactions run.
    """

    def __init__(
        self, call: CoreCall, transactions: OpenTransactions, limits: ServiceLimits, open_max: int
    ) -> None:
        self.needs: dict[str, Needs] = {}
        self._call = call
        self._open = transactions
        self._limits = limits
        self._open_max = open_max
        self._waiting_max = max(1, open_max // SERVICE_PARTS)
        self._outside_max = max(1, open_max // OPERATION_PARTS)
        self._share = open_max // STARTED_PARTS
        # The result of `_overload_of` for each flow, during one bundle of submits.
        self._overloads: dict[str, Overload | None] = {}

    def begin_bundle(self) -> None:
        self._overloads.clear()

    def overload_for(self, request: SubmitRequest) -> Overload | None:
        """Return the overload that keeps a submit of the current bundle out, if there is one."""
        flow = request.flow
        slots = len(self._open)
        if request.origin is not None and len(self._open.unattended) >= self._waiting_max:
            return Overload("", "transactions without a caller have filled half of the shard")
        if type(request.origin) is Parent:
            # Parents that wait never keep their children out.
            overload = self._overload_of_steps(flow, has_caller=False)
            slots -= self._open.reserved
        elif request.origin is not None:
            overload = self._overload_of(flow, has_caller=False)
        else:
            if flow not in self._overloads:
                self._overloads[flow] = self._overload_of(flow)
            overload = self._overloads[flow]
        if overload is None and slots >= self._open_max:
            overload = self._full_shard()
            self._overloads[flow] = overload
        return overload

    def overloaded(self) -> dict[str, str]:
        """Return the flows that are refused as overloaded, with the reason."""
        if len(self._open) >= self._open_max:
            return dict.fromkeys(self.needs, _SHARD_IS_FULL)
        if (
            not self._open.waiting
            and not self._open.parents
            and not self._limits.may_find_overload(self._waiting_max, self._outside_max)
        ):
            return {}
        found = {}
        for flow, needs in self.needs.items():
            overload = self._overload_of(flow)
            if overload and not self._limits.is_down(needs.required):
                found[flow] = overload.why
        return found

    def full_ms(self) -> dict[str, int]:
        """Return the flows that are refused as overloaded, each with its retry delay in ms.

        A flow that needs an unavailable service is not included, because it is refused with a
        different code. Nor is a flow whose submits may wait for admission.
        """
        return {
            flow: retry_after_ms(len(self._open))
            for flow in self.overloaded()
            if not (self._overload_of(flow) or self._full_shard()).is_moving
        }

    def _full_shard(self) -> Overload:
        """A full shard soon has room if some of its transactions only await acknowledgements."""
        is_moving = any(txn.decided and txn.is_applied for txn in self._open.by_id.values())
        return Overload(service="", why=_SHARD_IS_FULL, is_moving=is_moving)

    def _overload_of(self, flow: str, *, has_caller: bool = True) -> Overload | None:
        if (count := len(self._open.parents.get(flow, ()))) >= self._waiting_max * PARKED_PER_SLOT:
            return Overload("", f"{count} transactions of {flow} are waiting to start others")
        return self._overload_of_steps(flow, has_caller=has_caller)

    def _overload_of_steps(self, flow: str, *, has_caller: bool) -> Overload | None:
        count = self._open.crowding(self._waiting_max).get(flow) if self._open.waiting else 0
        if count:
            return Overload("", f"{count} transactions of {flow} are parked or waiting on NotYet")
        if not has_caller and len(self._open.started.get(flow, ())) < self._share:
            return None
        paced = 0 if has_caller else sum(map(len, self._open.paced.values()))
        if paced > self._open_max // PACED_PARTS:
            return Overload("", f"{paced} transactions without a caller are waiting to begin")
        operations = self.needs.get(flow, NO_NEEDS).operations
        return self._limits.find_overload(
            operations,
            self._waiting_max,
            self._outside_max,
            self._call.now_ms,
            has_caller=has_caller,
        )
