"""The log's permanent list of the orders that failovers and restores have lost.

An order is listed by its *mark*, with which all its references begin; see `identities`. The marks
come from the log's own process if that survives a failover, from the source of an outdated copy,
and otherwise from an operator who has the providers' records. A surviving order may be listed too,
because the log looks for a key's transaction first. `lost_requests` says what the list permits.
"""

from collections.abc import Callable, Iterable
from contextlib import closing
from typing import NamedTuple

from msgspec.structs import replace

from raytx.storage.place import Loss, Place
from raytx.storage.restores import EARLIER_LOSS_MS, SALES_RESUMED_MS
from raytx.storage.tables import LOST_MARKS
from raytx.wire.identities import former_identity, order_mark
from raytx.wire.records import Begun


class LostOrders(NamedTuple):
    """`read_marks` returns the listed marks. For `marks_since_ms`, see `MARKS_SINCE_MS`."""

    read_marks: Callable[[], set[str]]
    deployment: str
    marks_since_ms: int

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
