"""The starts from a backup that a log remembers, and the notes that backups and copies leave."""

from collections.abc import Callable
from typing import Any, Final, NamedTuple

import msgspec

from raytx.errors import DefiniteError

# This note marks a backup as complete, and records where and when the backup was taken.
BACKUP_NOTE: Final = "backup.json"
# This note of a location that was copied names the copy.
COPY_NOTE: Final = "copied.json"
# This note of a copy names its source.
SOURCE_NOTE: Final = "source.json"
# The meta value of the log that lists its `Restore`s.
RESTORES: Final = "restores"
# The meta value of the log with the times of the losses that operators have closed.
CLOSED_LOSSES: Final = "closed_losses"
# The meta value with the time at which older data got format 24 or 25, and otherwise 0. Since then,
# the log has recorded the cancels of aborted transactions.
LATE_CANCELS_MS: Final = "late_cancels_ms"
# The meta value with the time at which older data got format 28 or 29, and otherwise 0. Since then,
# services have noted their calls to providers, and callers' transactions have had identities.
UPGRADED_MS: Final = "upgraded_ms"
# The meta value with the time at which older data got format 30 or 31, and otherwise 0. Since then,
# the identities of callers' transactions have begun with the marks of their keys.
MARKS_SINCE_MS: Final = "marks_since_ms"
# The meta value with the time at which older data got format 32 or 33, and otherwise 0. Since then,
# services have noted the calls of their rollbacks too.
ROLLBACK_NOTES_MS: Final = "rollback_notes_ms"
# The meta value with the time at which older data got format 32 or 33, even if it had no records,
# and otherwise 0. Since then, the identities of children have ended with the marks of their keys.
KEYED_CHILDREN_MS: Final = "keyed_children_ms"
# The meta value with the time before which transactions may have expired without leaving their
# identities, as they did before format 32; see `expired_identities`.
UNNAMED_EXPIRIES_MS: Final = "unnamed_expiries_ms"
# The meta value with the time of the latest loss after which a release before format 30 has run,
# and otherwise 0. Such a loss holds up no new work.
EARLIER_LOSS_MS: Final = "earlier_loss_ms"
# The meta value with the time of the latest loss after which sales have been resumed, if any.
SALES_RESUMED_MS: Final = "sales_resumed_ms"
# The meta value with the `location_name` at which the log last ran; see `outside_marks`.
LOCATION: Final = "location"
# The meta value with the highest loss epoch that the log has put into an outside mark, if any.
MARKED_EPOCH: Final = "marked_epoch"
# The meta value with the time of the latest loss, if it was over a week old when the data got
# format 18 or 19, and otherwise 0. See `LastLoss.is_inherited`.
INHERITED_LOSS_MS: Final = "inherited_loss_ms"
# A copy of a store has a new uuid, so this meta value keeps the uuid of the original.
DEPLOYMENT_ID: Final = "deployment_id"
# The meta value of a `DatabaseService` with the number of its latest receipt, as decimal digits.
RECEIPT_MARK: Final = "receipt_mark"
# The meta value with the time of the latest loss before data format 14, or 0. Ticks and children
# that ran before that loss may have had other idempotency keys than they get now.
OTHER_KEYS_MS: Final = "other_keys_ms"


class Restore(NamedTuple):
    """The first start from a backup or, in a copy, a failover of the original's database.

    The start was at `at_ms`, and the backup is from `kept_ms` (both Unix ms). `epoch` is higher
    than every epoch before the restore, and `sequence` is the backup's last record, or 0. For
    `is_listed`, see `Loss`.
    """

    at_ms: int
    kept_ms: int
    epoch: int
    sequence: int
    is_listed: bool = False


def decode_restores(stored: Any, damaged: Callable[[str], DefiniteError]) -> list[Restore]:
    """Decode the meta value `RESTORES`, oldest first."""
    return _decode_list(RESTORES, list[Restore], stored, damaged)


def decode_closed_losses(stored: Any, damaged: Callable[[str], DefiniteError]) -> list[int]:
    return _decode_list(CLOSED_LOSSES, list[int], stored, damaged)


def _decode_list[T](
    name: str, kind: type[list[T]], stored: Any, damaged: Callable[[str], DefiniteError]
) -> list[T]:
    try:
        return msgspec.msgpack.decode(stored, type=kind) if stored else []
    except (msgspec.MsgspecError, TypeError) as error:
        raise damaged(f"it is damaged: its meta value {name!r} is unreadable: {error}") from error
