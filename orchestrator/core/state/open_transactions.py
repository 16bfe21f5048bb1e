"""The open transactions of a shard, by id and by key, and the slots that they take."""

from __future__ import annotations

from collections import deque
from collections.abc import Callable

from raytx.orchestrator.core.state import views
from raytx.orchestrator.core.state.states import Phase, RunState
from raytx.orchestrator.core.state.transaction import Transaction
from raytx.wire.ids import partition_of
from raytx.wire.records import StoredTransaction
from raytx.wire.step_names import StepKind

# This many parked or waiting transactions count as one open transaction at admission.
PARKED_PER_SLOT = 8


class OpenTransactions:
    """The open transactions of a shard by id and by key, and the epochs of its partitions.

    The length of this collection is the number of slots in use, which admission checks. A parked or
    waiting transaction takes an eighth of a slot. Such transactions therefore rarely keep new ones
    out, while memory use stays bounded.

    A parent that only waits to start its children takes no slot, because the children need the
    slots. Such parents reserve up to `reserved_max` slots instead, which clients cannot use.

    Attributes:
        in_doubt: the flows that must stay out of memory until their deciders have answered.
        waiting: ids of the transactions that wait on `NotYet`, or that are parked and have no
            caller, by flow. Parents are not included.
        parents: ids of the parents that wait, by flow.
        unattended: ids of the transactions that have no caller and take a whole slot.
        started: ids of the transactions that a schedule or a flow has started, by flow.
        paced: the transactions that `Pacer` holds back, by flow. Some may have gone on already.
        on_slot_update: called with the id of a transaction that may have ceased to be idle.
        parent_count: the number of those parents.
        reserved: how many slots those parents have reserved; the length includes these slots.
    """

    def __init__(self, reserved_max: int = 0) -> None:
        self.epochs: dict[int, int] = {}
        self.by_id: dict[str, Transaction] = {}
        self.by_key: dict[str, Transaction] = {}
        self.in_doubt: dict[str, StoredTransaction] = {}
        self.waiting: dict[str, set[str]] = {}
        self.parents: dict[str, set[str]] = {}
        self.unattended: set[str] = set()
        self.started: dict[str, set[str]] = {}
        self.paced: dict[str, deque[Transaction]] = {}
        self.on_slot_update: Callable[[str], None] = lambda _: None
        self.parent_count = 0
        self.reserved = 0
        self._reserved_max = reserved_max
        # The ids of parked and waiting transactions.
        self._idle: set[str] = set()
        self._lagging: set[str] = set()

    def __len__(self) -> int:
        idle = len(self._idle)
        return (
            len(self.by_id) - idle + (idle - self.parent_count) // PARKED_PER_SLOT + self.reserved
        )

    def add(self, txn: Transaction) -> None:
        assert txn.id not in self.in_doubt
        self.by_id[txn.id] = txn
        self.by_key[txn.begun.key] = txn
        if txn.begun.origin is not None or txn.begun.start_ms:
            self.unattended.add(txn.id)
            is_started = txn.begun.origin is not None and not txn.begun.redrive_of
            _set_member(self.started, txn.begun.flow, txn.id, is_member=is_started)

    def forget(self, txn: Transaction) -> None:
        self.by_id.pop(txn.id, None)
        if self.unattended:
            self.unattended.discard(txn.id)
        if self.started:
            _set_member(self.started, txn.begun.flow, txn.id, is_member=False)
        if txn.id in self._idle:
            self._lagging.discard(txn.id)
            self.update_slot(txn)
        if self.by_key.get(txn.begun.key) is txn:
            del self.by_key[txn.begun.key]

    def note_lagging(self, txn: Transaction) -> None:
        """Count a transaction as idle from now on, because only slow steps are left of it."""
        self._lagging.add(txn.id)
        self._idle.add(txn.id)
        self.unattended.discard(txn.id)

    def update_slot(self, txn: Transaction) -> None:
        """Recompute whether a transaction takes a whole slot or is idle."""
        self.on_slot_update(txn.id)
        is_open = txn.id in self.by_id
        flow = txn.begun.flow
        is_parent = is_open and _waits_to_send(txn)
        is_waiting = is_open and not is_parent and (views.is_waiting(txn) or _waits_for_retry(txn))
        if (
            is_parent
            or is_waiting
            or (is_open and (views.is_parked(txn) or txn.id in self._lagging))
        ):
            self._idle.add(txn.id)
            self.unattended.discard(txn.id)
        else:
            self._idle.discard(txn.id)
            if is_open and not views.standing(txn).has_caller:
                self.unattended.add(txn.id)
        _set_member(self.waiting, flow, txn.id, is_member=is_waiting)
        if is_parent or self.parents:
            _set_member(self.parents, flow, txn.id, is_member=is_parent)
            self.parent_count = sum(map(len, self.parents.values()))
            self.reserved = min(-(-self.parent_count // PARKED_PER_SLOT), self._reserved_max)

    def is_idle(self, transaction: str) -> bool:
        """Whether a transaction is parked or waiting, and so takes only a part of a slot."""
        return transaction in self._idle

    def crowding(self, slots_max: int) -> dict[str, int]:
        """Return the flows to blame if waiting transactions fill `slots_max` slots.

        These are the flows that have at least the average number of waiting transactions.
        """
        counts = {flow: len(waiting) for flow, waiting in self.waiting.items()}
        total = sum(counts.values())
        if total < slots_max * PARKED_PER_SLOT:
            return {}
        return {flow: count for flow, count in counts.items() if count * len(counts) >= total}

    def find(self, key: str, transaction: str) -> Transaction | None:
        """Return the open transaction with the given id or, if no id is given, the given key."""
        return self.by_id.get(transaction) if transaction else self.by_key.get(key)

    def has(self, txn: Transaction) -> bool:
        """Whether this very object is still open, and not an earlier copy of its transaction."""
        return self.by_id.get(txn.id) is txn

    def owns(self, transaction: str) -> bool:
        """Whether the shard owns the partition of this transaction id."""
        return partition_of(transaction) in self.epochs

    def may_load(self, transaction: str) -> bool:
        """Whether the shard may wake or reopen a transaction from what the log says about it."""
        return self.owns(transaction) and transaction not in self.in_doubt


def _waits_to_send(txn: Transaction) -> bool:
    """Whether a start or signal of the transaction is held up, and no other step is under way."""
    if txn.decided is None:
        return bool(txn.waits) and txn.begun.is_batch
    if not (txn.waits or txn.may_be_parked):
        return False
    left = [progress for progress in txn.steps.values() if progress.phase is not Phase.DONE]
    others = [progress for progress in left if progress.step_kind is not StepKind.SEND]
    return len(others) < len(left) and all(progress.waits or progress.parked for progress in others)


def _waits_for_retry(txn: Transaction) -> bool:
    """Whether the transaction is of the kind that piles up as long as an outage lasts."""
    return txn.run_state is RunState.PARKED and not views.standing(txn).has_caller


def _set_member(
    groups: dict[str, set[str]], flow: str, transaction: str, *, is_member: bool
) -> None:
    if is_member:
        groups.setdefault(flow, set()).add(transaction)
    elif flow in groups:
        groups[flow].discard(transaction)
        if not groups[flow]:
            del groups[flow]
