"""The identities from which providers' idempotency keys and the names of SQL votes are made.

A transaction gets a new id if a restore or failover makes it begin again, so its identity is
derived from its origin instead. An identity looks like an id. That of a tick begins with the tick's
time, and that of a caller's transaction with the *mark* of its key. Other work keeps the first
digits of the identity from which it descends. A caller's transaction from before data format 28 is
identified by its id, and one from before format 30 by its `former_identity`.

These functions must never change, or repeated work would get other keys after an upgrade.

The origin of a caller's transaction is the deployment, the key and the input.
A tick's origin is the deployment, the schedule's name and the tick's time. A child's identity ends
with the mark of its key, so that a lost child is recognised whichever parent starts it again. If
that key contains the parent's id, its `lasting_key` stands for it. A batch, and a child from before
data format 32, have only their `child_identity`, whose origin is the parent's identity and the
arguments of `tx.start`.
"""

import hashlib
from collections.abc import Iterable

import msgspec

from raytx.wire.ids import ID_LENGTH, began_ms_of, is_id, oldest_id
from raytx.wire.messages import Parent, SubflowCall
from raytx.wire.records import Begun
from raytx.wire.sends import StartStep

# No time begins with these digits.
_MARKED = "e"
_FORMER = "f"
_MARK_LENGTH = 16


def caller_identity(deployment: str, key: str, fingerprint: bytes) -> str:
    """Identify a submitted transaction. No other can have its key, not even once it has expired."""
    return _identity(key_mark(deployment, key), "caller", deployment, key, fingerprint.hex())


def former_identity(deployment: str, key: str, fingerprint: bytes) -> str:
    """Return the `caller_identity` of data formats 28 and 29."""
    return _identity(_FORMER, "caller", deployment, key, fingerprint.hex())


def key_mark(deployment: str, key: str) -> str:
    """Return the digits with which a key's identities begin, whatever the input is."""
    return (_MARKED + _digest("key", deployment, key))[:_MARK_LENGTH]


def order_mark(reference: str) -> str:
    """Return the mark of the caller's order to which a reference or idempotency key belongs.

    Returns "" for any other text, such as a reference of a scheduled run.
    """
    identity = reference[:ID_LENGTH]
    return _inherited(identity) if is_id(identity) and is_timeless(identity) else ""


def child_mark(reference: str) -> str:
    """Return the mark of the key of the child to which a reference may belong, or else "".

    Any other identity may end with such digits by chance, but they are then the mark of no key.
    """
    identity = reference[:ID_LENGTH]
    mark = identity[_MARK_LENGTH:]
    return mark if is_id(identity) and is_marked(mark) else ""


def entries_for(references: Iterable[str]) -> list[str]:
    """Return what the log must list to recognise lost work: orders' marks, and children whole."""
    found = set()
    for reference in references:
        found.add(order_mark(reference))
        if child_mark(reference):
            found.add(reference[:ID_LENGTH])
    return sorted(found - {""})


def is_marked(identity: str) -> bool:
    """Whether an identity is, or descends from, a `caller_identity`."""
    return identity.startswith(_MARKED)


def is_timeless(identity: str) -> bool:
    """Whether an identity is, or descends from, a `caller_identity` or a `former_identity`."""
    return identity.startswith((_MARKED, _FORMER))


def tick_identity(deployment: str, schedule: str, at_ms: int) -> str:
    return _identity(oldest_id(at_ms), "tick", deployment, schedule)


def child_identity(parent_id: str, parent_identity: str, start: StartStep) -> str:
    """Identify a child by its key among the starts of its parent.

    The position of the start would not do. A repeated parent may read other data, and its third
    start may then charge another customer.
    """
    key = start.key.replace(parent_id, parent_identity)
    return _identity(
        _inherited(parent_identity), "child", parent_identity, start.flow, key, start.earlier_starts
    )


def keyed_identity(derived: str, deployment: str, key: str) -> str:
    """Identify a child by its key, and keep only the inherited digits of its `child_identity`."""
    return _inherited(derived).ljust(_MARK_LENGTH, "0") + key_mark(deployment, key)


def base_identity(begun: Begun) -> str:
    """Return the identity from which those of a transaction's subflows and redrives are derived.

    They have room for only one mark. That of a child's own key is the same under every parent.
    """
    is_keyed = isinstance(begun.origin, Parent) and begun.origin.former_identity
    return child_mark(begun.identity) * 2 if is_keyed else begun.identity


def redrive_identity(aborted_identity: str) -> str:
    """Identify an attempt by the one that it replaces, whose keys would repeat the refusal."""
    return _identity(_inherited(aborted_identity), "redrive", aborted_identity)


def subflow_identity(parent_identity: str, call: SubflowCall) -> str:
    return _identity(
        _inherited(parent_identity), "subflow", parent_identity, call.step, call.role, call.number
    )


def service_identity(deployment: str, service: str) -> str:
    """Name a service in its own database, even after a restore that predates the service."""
    return _digest("service", deployment, service)[:ID_LENGTH]


def _inherited(identity: str) -> str:
    """Return the digits that all descendants keep: a mark, or as many digits as a time has."""
    if is_marked(identity):
        return identity[:_MARK_LENGTH]
    return oldest_id(began_ms_of(identity))


def _identity(prefix: str, *parts: str | int) -> str:
    return (prefix + _digest(*parts))[:ID_LENGTH]


def _digest(*parts: str | int) -> str:
    return hashlib.blake2b(msgspec.msgpack.encode(parts)).hexdigest()
