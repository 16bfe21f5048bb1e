"""How an order is found among the receipts in a service's own database.

A receipt is named after the order's key, so it is found again whatever id and input the order has
after a restore. These names must never change, or an upgrade would miss the existing receipts.
"""

from typing import Final, NamedTuple, Self

from raytx.wire.identities import is_marked
from raytx.wire.ids import began_ms_of
from raytx.wire.messages import Parent, Redrive
from raytx.wire.records import Begun, receipt_prefix

# How far the clocks of a database server and the deployment may differ.
CLOCK_SKEW_MS: Final = 60_000
# Marks the rows of direct steps among the receipts.
BARRIER_TAG: Final = "step"


class OrderName(NamedTuple):
    """An order, as `SqlTerms.order` describes it to a `DatabaseService`.

    Attributes:
        name: the identity of the order's receipt.
        former: the identity that release 0.3.0 gave it. For a caller's order, that is `name`
            followed by `fingerprint`.
        fingerprint: that of the order's flow and input.
        barrier: for a direct step, the identity of its barrier.
    """

    name: str
    former: str = ""
    fingerprint: str = ""
    barrier: str = ""

    @classmethod
    def of(cls, begun: Begun) -> Self:
        if begun.called_by is not None:
            name = begun.called_by.receipt_name
            return cls(name, name, begun.fingerprint[:16].hex())
        origin = begun.origin
        former = begun.receipt_identity
        # Before data format 30, a key that contains the parent's id had no `receipt_name`.
        is_unstable = isinstance(origin, Parent) and origin.transaction in begun.key
        name = former if is_unstable else receipt_prefix(begun.key)
        if isinstance(origin, Parent | Redrive):
            name = origin.receipt_name or name
        return cls(name, former, begun.fingerprint[:16].hex())

    @classmethod
    def of_step(cls, begun: Begun, step: str) -> Self:
        """Add a direct step's barrier. A redriven order gets new barriers."""
        order = cls.of(begun)
        attempt = begun.identity if begun.redrive_of else ""
        digest = receipt_prefix(f"{attempt} {step}")[:16]
        return order._replace(barrier=f"{order.name}:{BARRIER_TAG}:{digest}")

    @classmethod
    def decode(cls, identity: str) -> Self:
        return cls(*identity.split("/"))

    def encode(self) -> str:
        order = f"{self.name}/{self.former}/{self.fingerprint}"
        return f"{order}/{self.barrier}" if self.barrier else order

    def matches(self, identity: str) -> bool:
        return identity.startswith(self.name) or identity == (self.former or self.name)


def name_without_id(key: str, identity: str, parent_id: str, parent_name: str) -> str:
    """Name the receipts of a child whose key contains its parent's id, or else return "".

    The parent gets another id if it begins again. The child's identity is the same then, unless it
    descends from a caller's order that is repeated with another input.
    """
    if parent_id not in key:
        return ""
    return receipt_prefix(key.replace(parent_id, parent_name)) if is_marked(identity) else identity


def lasting_key(key: str, parent_id: str, parent_name: str) -> str:
    """Return a digest that no restore changes, for a key that contains its parent's id, or "".

    A batch from before data format 30 has no `parent_name`.
    """
    if parent_id not in key or not parent_name:
        return ""
    return receipt_prefix(key.replace(parent_id, parent_name))


class ChildName(NamedTuple):
    """The receipt name of a subflow's child, which all its tries share.

    The name derives from the parent's name and not from its id, so a parent that is submitted again
    after a restore finds the receipts of its lost children. A redriven parent gets new names.

    Attributes:
        parent: a digest of the parent's name.
        role: "do" or "undo".
        key: the key of the parent, for an operator; "" if a restore would change it.
    """

    parent: str
    role: str
    step: str
    key: str

    @classmethod
    def of(cls, parent: Begun, step: str, role: str) -> Self:
        name = OrderName.of(parent).name
        key = parent.key if name == receipt_prefix(parent.key) else ""
        attempt = parent.identity if parent.redrive_of else ""
        return cls(receipt_prefix(f"{name} {attempt}"), role, step, key)

    @classmethod
    def decode(cls, identity: str) -> Self | None:
        """Return None for the identity of any other receipt."""
        match identity.split(":"):
            case parent, "do" | "undo" as role, step, key:
                return cls(parent, role, step, bytes.fromhex(key).decode())
        return None

    def encode(self) -> str:
        return ":".join((self.parent, self.role, self.step, self.key.encode().hex()))


class CommittedVote(NamedTuple):
    """A service's answer to a receipt check. `sealed_ms` is on its database's clock, in Unix ms."""

    transaction: str
    execution: int
    sealed_ms: int = 0


class LostPeriod(NamedTuple):
    """Spans one or more losses of commits, in Unix ms; both 0 without one."""

    since_ms: int = 0
    until_ms: int = 0

    def proves(self, sealer: str, transaction: str, watermark_ms: int, sealed_ms: int = 0) -> bool:
        """Whether the receipt that `sealer` left under a transaction's key is for the same order.

        A key below the watermark has expired, and may belong to a new order. But a key that the log
        has lost does not expire while the loss is open. An id can be much older than its Begun, for
        example after an outage of the log, so the time of the seal counts too. The period has no
        margin at its end, because the orders that survive a restore are sealed right after it.
        """
        began_ms = began_ms_of(sealer)
        # An order that began after the loss is not lost, even if the database's clock is behind.
        times_ms = began_ms, max(began_ms, sealed_ms)
        is_lost = any(self.since_ms - CLOCK_SKEW_MS <= ms < self.until_ms for ms in times_ms)
        return sealer == transaction or began_ms >= watermark_ms or is_lost
