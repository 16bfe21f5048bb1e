"""Details for the lists of transactions: redacted return values, and the attempts of redrives."""

import json
from collections.abc import Callable, Iterable
from typing import Any, Final

from raytx.admin.timeline.steps import shown_value
from raytx.limits import clipped
from raytx.orchestrator.transaction_log.queries import TransactionSummary
from raytx.orchestrator.transaction_log.reader import LogReader
from raytx.values.redaction import redact

# Lists leave out larger values, so that a page stays small and quick.
LISTED_BYTES_MAX: Final = 4_096


def returned_values(
    log: LogReader, listed: Iterable[TransactionSummary], hide: Callable[[Any], Any] = redact
) -> dict[str, Any]:
    """Return the values by transaction. A flow that has returned None is left out."""
    values = {
        stored.begun.transaction: _shown(stored.decided.flow.value, hide)
        for stored in log.with_values(listed)
        if stored.decided and stored.decided.flow
    }
    return {transaction: value for transaction, value in values.items() if value is not None}


def _shown(value: bytes, hide: Callable[[Any], Any]) -> Any:
    return f"{len(value)} bytes" if len(value) > LISTED_BYTES_MAX else hide(shown_value(value))


def one_line(value: object, chars_max: int) -> str:
    return clipped(json.dumps(value, ensure_ascii=False), chars_max)


def redriven_attempts(log: LogReader, listed: Iterable[TransactionSummary]) -> dict[str, str]:
    """Return the id of the newest attempt for each listed abort that was redriven."""
    aborted = [one for one in listed if one.state == "aborted"]
    # A redrive takes over the key, so one query rules out most aborts.
    bound = set(log.bound_to([one.key for one in aborted]).values())
    ids = (one.transaction for one in aborted if one.transaction not in bound)
    return {txn: newest for txn in ids if (newest := log.newest(txn)) != txn}
