"""Chooses the orders that callers may submit again after a restore."""

from __future__ import annotations

from collections import Counter

from raytx.orchestrator.core.policy.provider_keys import trusted_ms
from raytx.orchestrator.wire.messages import Kind, Parent
from raytx.orchestrator.wire.receipt_names import CLOCK_SKEW_MS
from raytx.testing.simulation.clusters.cluster import SimulatedCluster
from simulation.engine.operations.orders import (
    NEXT_ATTEMPT,
    begun_of,
    first_ancestor,
    parent_or_self,
)
from simulation.engine.operations.payments import KEYS_KEPT_MS, ProviderRequest


def remembered(
    lost: SimulatedCluster, restored: SimulatedCluster, backup_ms: int
) -> dict[str, int]:
    """Return when callers first sent the keys of the lost period's orders, by transaction.

    A caller may repeat these whatever providers have served. Orders whose SQL would run twice are
    left out, and so are keys that have expired and named a second order.
    """
    sent_ms: dict[str, int] = {}
    for memory in reversed(lost.sent_keys):
        firsts = memory._recent
        sent_ms |= {key: at_ms for key, (_, at_ms, _) in firsts.items()}
    begun = [stored.begun for stored in lost.ended.values()]
    orders = [one for one in begun if one.saga and not (one.origin or one.called_by)]
    uses = Counter(one.key for one in begun if not one.redrive_of)
    unsafe = {first_ancestor(lost, txn) for txn in _without_usable_receipt(lost, restored)}
    # A lost run's clock may have been ahead.
    latest_ms = restored.wall_ms - 1
    return {
        one.transaction: min(sent_ms[one.key], latest_ms)
        for one in orders
        if uses[one.key] == 1
        and one.transaction not in unsafe
        and sent_ms.get(one.key, 0) > backup_ms - CLOCK_SKEW_MS
    }


def known_to_providers(
    lost: SimulatedCluster, restored: SimulatedCluster, requests: list[ProviderRequest]
) -> set[str]:
    """Return the orders that have called a provider, which would recognise a repeat's keys.

    It has forgotten older keys, and a redrive has had keys of its own.
    """
    # An injected refusal comes from no provider, so nobody would replay it.
    if lost.options.decline:
        return set()
    oldest_ms = restored.wall_ms - trusted_ms(KEYS_KEPT_MS)
    orders = {first_ancestor(lost, request.call.transaction) for request in requests}
    unknown = (one for one in requests if one.wall_ms <= oldest_ms or NEXT_ATTEMPT in one.order)
    return orders - {first_ancestor(lost, request.call.transaction) for request in unknown}


def with_all_receipts(
    lost: SimulatedCluster, restored: SimulatedCluster, requests: list[ProviderRequest]
) -> set[str]:
    """Return the orders that any process may repeat: they have receipts, and started nothing.

    A subflow's receipts count too, but only its own protect a transaction's payments.
    """
    committed = _committed(restored)
    paid = {request.call.transaction for request in requests if request.kind is Kind.COMMIT}
    unsafe = _expired(restored)
    unsafe |= {txn for txn in paid if txn not in committed or parent_or_self(lost, txn) != txn}
    roots = {parent_or_self(lost, txn) for txn in committed}
    roots -= {parent_or_self(lost, txn) for txn in unsafe}
    stored = (lost.ended[txn] for txn in roots)
    return {one.begun.transaction for one in stored if not (one.begun.origin or one.sent_steps)}


def has_committed_subflow(lost: SimulatedCluster, restored: SimulatedCluster, order: str) -> bool:
    return any(txn != order and parent_or_self(lost, txn) == order for txn in _committed(restored))


def _without_usable_receipt(lost: SimulatedCluster, restored: SimulatedCluster) -> set[str]:
    renamed = {txn for txn in _committed(restored) if _has_key_of_parent(lost, txn)}
    return _expired(restored) | renamed


def _has_key_of_parent(lost: SimulatedCluster, transaction: str) -> bool:
    """Such a child gets another key, and so misses its receipts, if its parent gets another id."""
    begun = begun_of(lost, parent_or_self(lost, transaction))
    if begun.redrive_of:
        return _has_key_of_parent(lost, begun.redrive_of)
    return isinstance(begun.origin, Parent) and begun.origin.transaction in begun.key


def _committed(restored: SimulatedCluster) -> set[str]:
    servers = restored.databases.values()
    return {vote.transaction for server in servers for vote in server.contents.unlogged}


def _expired(restored: SimulatedCluster) -> set[str]:
    servers = restored.databases.values()
    return {vote.transaction for server in servers for vote in server.contents.expired}
