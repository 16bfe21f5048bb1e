"""What a shard knows about the flows whose holds its steps wait for; see `held_keys`."""

from __future__ import annotations

from collections.abc import Callable, Iterable

from raytx.orchestrator.core.commit.parking import parked_code
from raytx.orchestrator.core.policy.facts import NEVER_MS
from raytx.orchestrator.core.state import views
from raytx.orchestrator.core.state.open_transactions import OpenTransactions
from raytx.orchestrator.core.state.transaction import Transaction
from raytx.orchestrator.core.state.views import failing_prepares
from raytx.wire.messages import Holder, HolderWait
from raytx.wire.records import StoredTransaction


class Holders:
    """Describes this shard's holders, and remembers the latest news of other shards' holders."""

    def __init__(
        self, transactions: OpenTransactions, wait_of: Callable[[Transaction], HolderWait | None]
    ) -> None:
        self._open = transactions
        self._wait_of = wait_of
        self._foreign: dict[str, Holder] = {}
        self._needed: dict[str, None] = {}
        self._absent: dict[str, None] = {}

    def find(self, transaction: str) -> Holder:
        """Describe a flow. Its `held` is 0 unless it is known to be awake with its holds."""
        if not self._open.owns(transaction):
            self._needed[transaction] = None
            return self._foreign.get(transaction) or Holder(transaction)
        txn = self._open.by_id.get(transaction)
        if txn is None:
            self._absent[transaction] = None
        # A decided flow's holds are about to end, and a victim reports its own as gone; see
        # `held_keys`.
        if txn is None or txn.decided is not None or txn.holds.heir_wait is not None:
            return Holder(transaction)
        is_parked = txn.trouble.fault is not None or views.is_parked(txn)
        wait = self._wait_of(txn)
        waiters = txn.execution.waiters if txn.execution else {}
        is_blocked = not all(waiter.is_hold for waiter in waiters.values())
        may_take_long = (txn.wakes > 0 and not _is_leaving(txn)) or any(failing_prepares(txn))
        return Holder(
            transaction, txn.holds.part.execution, is_parked, wait, is_blocked, may_take_long
        )

    def latest(self, transaction: str) -> Holder | None:
        """Like `find`, but return None until another shard has answered for its flow."""
        holder = self.find(transaction)
        return holder if self._open.owns(transaction) or transaction in self._foreign else None

    def path(self, wait: HolderWait | None) -> list[Holder]:
        """Return the awaited holder, the one that it waits for, and so on, while the holds last."""
        path: dict[str, Holder] = {}
        while wait is not None and wait.held and wait.holder not in path:
            holder = self.find(wait.holder)
            if holder.held != wait.held:
                break
            path[wait.holder] = holder
            wait = holder.wait
        return list(path.values())

    def describe(self, transactions: Iterable[str]) -> list[Holder]:
        """Tell another shard about these flows, and about those here that they wait for."""
        found: dict[str, Holder] = {}
        pending = list(transactions)
        while pending:
            transaction = pending.pop()
            if transaction not in found and self._open.owns(transaction):
                holder = self.find(transaction)
                found[transaction] = holder
                pending += [holder.wait.holder] if holder.wait else []
        return list(found.values())

    def note(self, holders: Iterable[Holder]) -> None:
        self._foreign.update((holder.transaction, holder) for holder in holders)

    def note_stored(self, stored: StoredTransaction) -> None:
        """Go by the log until the holder's shard answers, since that shard may be down."""
        transaction = stored.begun.transaction
        held = stored.flow.held_part.execution if stored.flow and not stored.decided else 0
        if self.find(transaction).held != held:
            is_parked = bool(parked_code(stored))
            wakes = stored.flow and stored.flow.wakes
            self.note([Holder(transaction, held, is_parked, may_take_long=bool(wakes))])

    def take_needed(self) -> list[str]:
        """Return the foreign holders that were needed since the last call, and forget the rest."""
        needed = self._needed
        self._needed = {}
        self._foreign = {name: self._foreign[name] for name in needed if name in self._foreign}
        return list(needed)

    def take_absent(self) -> tuple[str, ...]:
        """Return this shard's holders that were needed since the last call, and may be asleep."""
        absent = self._absent
        self._absent = {}
        return tuple(absent)


def _is_leaving(txn: Transaction) -> bool:
    """Whether a flow is about to step aside. It has no open wait while it gets its offer."""
    return any(wait.wanted_ms < NEVER_MS for wait in txn.driver.holds.awaited_waits(txn))
