"""Which aborted transactions were redriven, for the lists of transactions."""

from collections.abc import Iterable

from raytx.orchestrator.transaction_log.queries import TransactionSummary
from raytx.orchestrator.transaction_log.reader import LogReader


def redriven_attempts(log: LogReader, listed: Iterable[TransactionSummary]) -> dict[str, str]:
    """Return the id of the newest attempt for each listed abort that was redriven."""
    aborted = [one for one in listed if one.state == "aborted"]
    # A redrive takes over the key, so one query rules out most aborts.
    bound = set(log.bound_to([one.key for one in aborted]).values())
    ids = (one.transaction for one in aborted if one.transaction not in bound)
    return {txn: newest for txn in ids if (newest := log.newest(txn)) != txn}
