"""The open transactions of a shard, by id and by key, and the slots that they take."""

from __future__ import annotations

from raytx.orchestrator.core.transaction import Transaction
from raytx.orchestrator.wire.ids import partition_of

# This many parked or waiting transactions count as one open transaction at admission.
PARKED_PER_SLOT = 8


class OpenTransactions:
    """The open transactions of a shard by id and by key, and the epochs of its partitions.

    The length of this collection is the number of slots in use, which admission checks. A parked or
    waiting transaction takes an eighth of a slot. Such transactions therefore rarely keep new ones
    out, while memory use stays bounded.

    Attributes:
        waiting: ids of the waiting transactions, by saga.
    """

    def __init__(self) -> None:
        self.epochs: dict[int, int] = {}
        self.by_id: dict[str, Transaction] = {}
        self.by_key: dict[str, Transaction] = {}
        self.waiting: dict[str, set[str]] = {}
        # The ids of parked and waiting transactions.
        self._idle: set[str] = set()

    def __len__(self) -> int:
        return len(self.by_id) - len(self._idle) + len(self._idle) // PARKED_PER_SLOT

    def add(self, txn: Transaction) -> None:
        self.by_id[txn.id] = self.by_key[txn.begun.key] = txn

    def forget(self, txn: Transaction) -> None:
        self.by_id.pop(txn.id, None)
        if txn.id in self._idle:
            self.update_slot(txn)
        if self.by_key.get(txn.begun.key) is txn:
            del self.by_key[txn.begun.key]

    def update_slot(self, txn: Transaction) -> None:
        """Recompute whether a transaction takes a whole slot or is idle."""
        is_open, saga = txn.id in self.by_id, txn.begun.saga
        is_waiting = is_open and txn.is_waiting
        if is_waiting or (is_open and txn.is_parked):
            self._idle.add(txn.id)
        else:
            self._idle.discard(txn.id)
        if is_waiting:
            self.waiting.setdefault(saga, set()).add(txn.id)
        elif saga in self.waiting:
            self.waiting[saga].discard(txn.id)
            if not self.waiting[saga]:
                del self.waiting[saga]

    def is_idle(self, transaction: str) -> bool:
        """Whether a transaction is parked or waiting, and so takes only a part of a slot."""
        return transaction in self._idle

    def crowding(self, slots_max: int) -> dict[str, int]:
        """Return the sagas to blame if waiting transactions fill `slots_max` slots.

        These are the sagas that have at least the average number of waiting transactions.
        """
        counts = {saga: len(waiting) for saga, waiting in self.waiting.items()}
        total = sum(counts.values())
        if total < slots_max * PARKED_PER_SLOT:
            return {}
        return {saga: count for saga, count in counts.items() if count * len(counts) >= total}

    def find(self, key: str, transaction: str) -> Transaction | None:
        """Return the open transaction with the given id or, if no id is given, the given key."""
        return self.by_id.get(transaction) if transaction else self.by_key.get(key)

    def holds(self, transaction: str) -> bool:
        """Whether the shard owns the partition of this transaction id."""
        return partition_of(transaction) in self.epochs
