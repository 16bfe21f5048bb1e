"""The starts from a backup that a log remembers, and the notes that backups and copies leave."""

from collections.abc import Callable
from typing import Any, Final, NamedTuple

import msgspec

from raytx.orchestrator.errors import DefiniteError

# This note marks a backup as complete, and records where and when the backup was taken.
BACKUP_NOTE: Final = "backup.json"
# This note of a location that was copied names the copy.
COPY_NOTE: Final = "copied.json"
# The meta value of the log that lists its `Restore`s.
RESTORES: Final = "restores"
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
    than every epoch before the restore, and `sequence` is the backup's last record, or 0.
    """

    at_ms: int
    kept_ms: int
    epoch: int
    sequence: int


def decode_restores(stored: Any, damaged: Callable[[str], DefiniteError]) -> list[Restore]:
    """Decode the meta value `RESTORES`, oldest first."""
    try:
        return msgspec.msgpack.decode(stored, type=list[Restore]) if stored else []
    except (msgspec.MsgspecError, TypeError) as error:
        raise damaged(
            f"it is damaged: its meta value {RESTORES!r} is unreadable: {error}"
        ) from error
