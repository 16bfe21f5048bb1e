"""Reads how far a batch has come, from its own records and from those of its children."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Final

from raytx.definitions.batch import BatchProgress
from raytx.errors import DefiniteError, ErrorCode
from raytx.orchestrator.transaction_log.logged_batch import (
    LoggedBatch,
    is_readable_batch,
    outcome_of_child,
    outcome_of_earlier,
)
from raytx.orchestrator.transaction_log.queries import TransactionSummary
from raytx.orchestrator.transaction_log.reader import LogReader
from raytx.wire.batches import batch_key
from raytx.wire.records import StoredTransaction

_KEYS_AT_ONCE: Final = 5_000


@dataclass(frozen=True)
class BatchChildren:
    """A batch's children as the log has them now.

    Attributes:
        open: those that have begun, and have not ended.
        unstarted: the keys of those that have yet to begin.
    """

    logged: LoggedBatch
    outcomes: dict[int, str]
    open: list[TransactionSummary]
    unstarted: list[str]

    @classmethod
    def read(cls, log: LogReader, stored: StoredTransaction) -> BatchChildren:
        logged = LoggedBatch.of(stored)
        state = cls(logged, dict(logged.outcomes), [], [])
        uncounted = logged.uncounted
        for first in range(0, len(uncounted), _KEYS_AT_ONCE):
            state._look_up(log, uncounted[first : first + _KEYS_AT_ONCE])
        return state

    def progress(self) -> BatchProgress:
        batch = self.logged.batch
        return BatchProgress(
            total=len(batch.keys),
            open=len(self.open) + len(self.unstarted),
            parked=sum(child.parked for child in self.open),
            **batch.counts(self.outcomes),
        )

    def _look_up(self, log: LogReader, positions: list[int]) -> None:
        keys = {self.logged.batch.keys[position]: position for position in positions}
        bound = {one.begun.key: one for one in log.load([*keys], [], is_brief=True)}
        spent = log.spent_keys([key for key in keys if key not in bound])
        still_open = []
        for key, position in keys.items():
            child = bound.get(key) or spent.get(key)
            if child is None:
                self._note_unstarted(key, position)
            elif position not in self.logged.submitted:
                self.outcomes[position] = outcome_of_earlier(child)
            elif (code := outcome_of_child(child)) is not None:
                self.outcomes[position] = code
            else:
                still_open.append(bound[key].begun.transaction)
        summaries = log.summaries(still_open)
        self.open.extend(summaries[child] for child in still_open if child in summaries)

    def _note_unstarted(self, key: str, position: int) -> None:
        if self.logged.is_cancelled:
            self.outcomes[position] = ErrorCode.CANCELLED
        else:
            self.unstarted.append(key)


def find_batch(log: LogReader, key: str) -> StoredTransaction:
    """Return the transaction of the batch that `Tx.start_all` has started with this key.

    Raises:
        DefiniteError: E_UNKNOWN; E_KEY_SPENT if the batch has expired.
    """
    stored = log.by_key(batch_key(key))
    if stored is not None and is_readable_batch(stored):
        return stored
    if stored is None and log.spent(batch_key(key)):
        raise DefiniteError(ErrorCode.KEY_SPENT, f"the batch {key!r} has ended, and has expired")
    is_erased = stored is not None and stored.begun.is_batch
    problem = f"the batch {key!r} has been erased" if is_erased else f"no batch has the key {key!r}"
    raise DefiniteError(ErrorCode.UNKNOWN, problem)
