"""The log's permanent list of the orders that failovers and restores have lost.

An order is listed by its *mark*, with which all its references begin; see `identities`. The marks
come from the log's own process if that survives a failover, from the source of an outdated copy,
and otherwise from an operator who has the providers' records. A surviving order may be listed too,
because the log looks for a key's transaction first. `lost_requests` says what the list permits.

A child in those records is listed by its whole identity, which its repeat takes over.
"""

from collections.abc import Callable, Iterable, Mapping
from contextlib import closing
from typing import Final, NamedTuple

from msgspec.structs import replace

from raytx.orchestrator.transaction_log.lost_work import LastLoss
from raytx.storage.place import Loss, Place
from raytx.storage.restores import EARLIER_LOSS_MS, SALES_RESUMED_MS
from raytx.storage.tables import LOST_MARKS
from raytx.wire.identities import child_mark, former_identity, key_mark, order_mark
from raytx.wire.ids import is_id
from raytx.wire.messages import Parent
from raytx.wire.records import Begun

# This key is listed if a lost payment may be that of a child from before data format 32, whose
# reference does not show its key. No transaction can have this key.
UNNAMED_CHILDREN: Final = "\0unnamed children"


class LostOrders(NamedTuple):
    """`read_marks` returns the list `by_mark`. The times are the meta values of the same names."""

    read_marks: Callable[[], Mapping[str, str]]
    deployment: str
    marks_since_ms: int
    keyed_children_ms: int = 0

    def is_listed(self, begun: Begun) -> bool:
        """Work that can reach no provider may simply run again."""
        origin = begun.origin
        if not begun.may_reach_providers:
            return False
        if origin is None:
            return bool(self.identity_of_lost_run(begun))
        is_keyed = isinstance(origin, Parent) and bool(origin.former_identity)
        return is_keyed and child_mark(begun.identity) in self.read_marks()

    def may_be_unnamed_child(self, submitted: Begun, loss: LastLoss) -> bool:
        """Whether a caller's order may repeat a child that an earlier release has paid for."""
        if not (submitted.may_reach_providers and self._predates_upgrade(loss)):
            return False
        return key_mark(self.deployment, UNNAMED_CHILDREN) in self.read_marks()

    def identity_of_lost_run(self, submitted: Begun) -> str:
        """Return the identity with which a listed order repeats its calls; "" if it is unlisted."""
        if not (marks := self.read_marks()):
            return ""
        if order_mark(submitted.identity) in marks:
            return submitted.identity
        former = former_identity(self.deployment, submitted.key, submitted.fingerprint)
        return former if self.marks_since_ms and order_mark(former) in marks else ""

    def in_doubt(self, submitted: Begun, due_ms: int) -> Begun:
        """Return the record of a submit whose lost run may have begun at `due_ms`."""
        # Nobody knows which identity an earlier release has given to an unlisted order.
        unlisted = "" if due_ms < self.marks_since_ms else submitted.identity
        identity = self.identity_of_lost_run(submitted) or unlisted
        return replace(submitted, due_ms=due_ms, caller_identity=identity)

    def dated_child(self, child: Begun, loss: LastLoss) -> Begun:
        """Give a child the identity of its lost run, and doubt it if it may have run before.

        The child already has the doubt of its own parent.
        """
        origin = child.origin
        if not (isinstance(origin, Parent) and origin.former_identity):
            return child
        listed = self.read_marks().get(child_mark(child.identity), "")
        if is_id(listed):
            origin = replace(origin, identity=listed)
        elif self._predates_upgrade(loss):
            origin = replace(origin, identity=origin.former_identity, former_identity="")
        has_other_parent = is_id(listed) and listed != child.identity
        if has_other_parent or (not child.due_ms and self._may_be_lost(child, loss)):
            child = replace(child, due_ms=loss.first_lost_ms, has_logged_input=False)
        return replace(child, origin=origin)

    def _may_be_lost(self, child: Begun, loss: LastLoss) -> bool:
        """The references of an earlier release do not show the keys of children."""
        is_current = loss.holds_ticks and not loss.is_inherited
        has_unlisted = is_current and (loss.holds_sales or self._predates_upgrade(loss))
        return self.is_listed(child) or (child.may_reach_providers and has_unlisted)

    def _predates_upgrade(self, loss: LastLoss) -> bool:
        return loss.first_lost_ms < self.keyed_children_ms


def by_mark(entries: Iterable[str]) -> dict[str, str]:
    """Index entries of the list. A child's identity says more than the bare mark of its key."""
    return {
        child_mark(entry) or entry: entry
        for entry in sorted(entries, key=lambda one: (len(one), one))
    }


def holds_sales(open_losses: Iterable[Loss], resumed_ms: int) -> bool:
    """Whether a loss that was noticed after `resumed_ms` has taken orders that nobody knows."""
    return any(loss.at_ms > resumed_ms and not loss.is_listed for loss in open_losses)


def are_sales_held(place: Place) -> bool:
    """Whether a loss keeps new orders from the providers. The deployment need not be running."""
    if not (losses := place.open_losses()):
        return False
    with closing(place.read_log_of_any_release()) as log:
        times = (log.meta.get(name, 0) for name in (SALES_RESUMED_MS, EARLIER_LOSS_MS))
        return holds_sales(losses, max(times))


def listed_marks(place: Place) -> set[str]:
    with closing(place.read_log_of_any_release()) as log:
        return {mark for (mark,) in log.rows(LOST_MARKS)}
