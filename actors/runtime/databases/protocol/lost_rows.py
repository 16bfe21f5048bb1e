"""The rows of `raytx_receipts` that must outlast their retention, because a loss is still open."""

from collections.abc import Iterable

from raytx.storage.place import Loss
from raytx.wire.ids import oldest_id
from raytx.wire.receipt_names import CLOCK_SKEW_MS


def outside_of(losses: Iterable[Loss], sealed_ms: str) -> str:
    """Return SQL conditions that exclude these rows. `sealed_ms` is the expression for their time.

    A row's id counts as well as its time, because a later run of the order rewrites its barriers.
    """
    conditions = ""
    for loss in losses:
        since_ms = loss.kept_ms - CLOCK_SKEW_MS
        conditions += (
            f"AND {sealed_ms} NOT BETWEEN {since_ms:d} AND {loss.at_ms + CLOCK_SKEW_MS:d} "
            f"AND txn NOT BETWEEN '{oldest_id(since_ms)}' AND '{oldest_id(loss.at_ms)}' "
        )
    return conditions
