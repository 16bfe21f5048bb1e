"""Notes the times before which a log lacks records that the present release keeps.

Each meta value is written once, when a shard first takes partitions under a release that knows it.
"""

from collections.abc import Iterator
from typing import Final

from raytx.storage.restores import (
    EARLIER_LOSS_MS,
    INHERITED_LOSS_MS,
    KEYED_CHILDREN_MS,
    LATE_CANCELS_MS,
    MARKS_SINCE_MS,
    OTHER_KEYS_MS,
    ROLLBACK_NOTES_MS,
    UNNAMED_EXPIRIES_MS,
    UPGRADED_MS,
)
from raytx.storage.tables import LAST_VERSION, LogTables

# For this long, release 0.3.0 reported a loss, and took any event for the repeat of a lost one.
RESENT_EVENTS_MS: Final = 7 * 24 * 3_600_000


def missing_times(
    tables: LogTables, loss_ms: int, now_ms: int, *, has_run_since_loss: bool
) -> Iterator[tuple[str, int]]:
    """Yield the meta values that the log lacks. `loss_ms` is the time of its open loss, or 0."""
    upgrade_ms = now_ms if tables.meta("last_record") else 0
    has_run = upgrade_ms or tables.meta(LAST_VERSION)
    # A record from before the marks does not say whether its transaction may reach a provider.
    unnamed_ms = max(tables.meta("watermark_ms", 0), tables.meta(MARKS_SINCE_MS, upgrade_ms))
    times = {
        OTHER_KEYS_MS: loss_ms,
        INHERITED_LOSS_MS: loss_ms if now_ms - loss_ms > RESENT_EVENTS_MS else 0,
        LATE_CANCELS_MS: upgrade_ms,
        UPGRADED_MS: upgrade_ms,
        MARKS_SINCE_MS: upgrade_ms,
        ROLLBACK_NOTES_MS: upgrade_ms,
        KEYED_CHILDREN_MS: now_ms if has_run else 0,
        UNNAMED_EXPIRIES_MS: unnamed_ms,
        EARLIER_LOSS_MS: loss_ms if has_run_since_loss else 0,
    }
    return ((name, at_ms) for name, at_ms in times.items() if tables.meta(name) is None)
