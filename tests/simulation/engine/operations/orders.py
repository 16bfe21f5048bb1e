"""Gives transactions names that do not depend on generated ids."""

import re

from raytx.wire.messages import Parent, Redrive, SubflowCall
from raytx.wire.records import Begun
from simulation.engine.layered import SimulatedCluster

# What a redrive adds to a lineage.
NEXT_ATTEMPT = "+redrive"


def begun_of(cluster: SimulatedCluster, transaction: str) -> Begun:
    log = cluster.served_log()
    known = cluster.ended.get(transaction) or (log.transactions.get(transaction) if log else None)
    return (known or cluster.stores.read_log().transactions[transaction]).begun


def key_of(cluster: SimulatedCluster, transaction: str) -> str:
    """Return a transaction's key, in a form that stays the same if an ancestor begins again."""
    begun = begun_of(cluster, transaction)
    if begun.redrive_of:
        return key_of(cluster, begun.redrive_of)
    if call := begun.called_by:
        return f"{key_of(cluster, call.transaction)}{_place_of(cluster, call)}"
    key = begun.key
    # The key of a batch's child may contain the id of the batch's parent.
    while isinstance(parent := begun.origin, Parent):
        key = key.replace(parent.transaction, key_of(cluster, parent.transaction))
        begun = begun_of(cluster, parent.transaction)
    return key


def lineage_of(cluster: SimulatedCluster, transaction: str) -> str:
    """Name a transaction by what caused it. Unlike a key, this name is never reused."""
    begun = begun_of(cluster, transaction)
    if begun.redrive_of:
        return lineage_of(cluster, begun.redrive_of) + NEXT_ATTEMPT
    if call := begun.called_by:
        return f"{lineage_of(cluster, call.transaction)}{_place_of(cluster, call)}"
    parent = begun.origin
    if isinstance(parent, Parent):
        key = begun.key.replace(parent.transaction, "")
        return f"{lineage_of(cluster, parent.transaction)}/{key}"
    return begun.key if begun.origin else _submitted_order(cluster, begun)


def order_of(lineage: str) -> str:
    """Name the customer's order, which is the same for all attempts."""
    return lineage.replace(NEXT_ATTEMPT, "")


def parent_or_self(cluster: SimulatedCluster, transaction: str) -> str:
    """Return the transaction itself, or the one that has run it as a subflow."""
    call = begun_of(cluster, transaction).called_by
    return call.transaction if call else transaction


def first_ancestor(cluster: SimulatedCluster, transaction: str) -> str:
    """Follow starts, subflows and redrives back to the transaction that nothing else has caused."""
    begun = begun_of(cluster, transaction)
    cause = begun.called_by or begun.origin
    if isinstance(cause, SubflowCall | Parent | Redrive):
        return first_ancestor(cluster, cause.transaction)
    return transaction


def _submitted_order(cluster: SimulatedCluster, begun: Begun) -> str:
    """Return the lost transaction that a caller repeats with this one, or else this one."""
    return cluster.repeated.get(begun.key, begun.transaction)


def _place_of(cluster: SimulatedCluster, call: SubflowCall) -> str:
    """A redrive runs its subflows afresh, so they are named after the attempt that it replaces."""
    return f"/{begun_of(cluster, call.transaction).redrive_of}/{call.step}/{call.role}"


def purchase_of(step: str) -> str:
    """Name what a step pays for: `charge`, `charge.2` and `charge_later` are one purchase."""
    return re.split(r"[._]", step)[0]
