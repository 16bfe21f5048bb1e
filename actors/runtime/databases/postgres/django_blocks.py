"""Gives the app's outermost `atomic()` blocks the meaning of transactions within a step.

Such a block may be `durable`, and its `SET LOCAL` ends with it. Its end checks the deferred foreign
keys, unless it has `savepoint=False`.
"""

from collections.abc import Callable
from functools import partial
from typing import Any, SupportsIndex

from psycopg import IntegrityError
from psycopg.pq import TransactionStatus

from raytx.actors.runtime.databases.adapters.django_adapter import CLOSES_IN_BLOCK
from raytx.lending.lender import KeyChecks
from raytx.lending.loan import Loan
from raytx.lending.savepoints.app_savepoints import Borrower


class OutermostBlocks(list[Any]):
    """Replaces a wrapper's `atomic_blocks`, whose first entry is raytx's own block.

    `on_end` is called at the end of an outermost block, while its settings still apply.
    """

    def __init__(self, wrapper: Any, loan: Loan, on_end: Callable[[], None]) -> None:
        super().__init__(wrapper.atomic_blocks)
        self._wrapper = wrapper
        self._loan = loan
        self._on_end = on_end
        # As in Django's own tests, a durable block may then run inside this one.
        self[0]._from_testcase = True  # noqa: SLF001
        self._outside = loan.unmanaged = loan.add_db(Borrower())
        # The savepoint of the outermost block, until that block has been rolled back.
        self._unchecked: str | None = None
        self._savepoint: str | None = None
        for name, own in (("commit", self._release), ("rollback", self._undo)):
            method = getattr(wrapper, f"savepoint_{name}")
            setattr(wrapper, f"savepoint_{name}", partial(own, method))
        # Django calls `close_if_unusable_or_obsolete` between requests, also in its test client.
        vars(wrapper).update(
            atomic_blocks=self, close=self._close, close_if_unusable_or_obsolete=lambda: None
        )

    @property
    def is_outside(self) -> bool:
        return len(self) == 1

    def append(self, block: Any) -> None:
        if self.is_outside and not self._loan.has_ended:
            self._savepoint = self._unchecked = self._wrapper.savepoint_ids[-1]
            self._loan.unmanaged = Borrower(is_bound=True)
        super().append(block)

    def pop(self, at: SupportsIndex = -1, /) -> Any:
        block = super().pop(at)
        if self.is_outside and self._savepoint is None:
            self._end()
        return block

    def _release(self, release: Callable[[str], None], savepoint: str) -> None:
        if savepoint == self._unchecked and self.is_outside and not self._loan.has_ended:
            # After this error, Django rolls the block back, and calls this method again.
            with self._wrapper.wrap_database_errors:
                self._check_keys()
        release(savepoint)
        if savepoint == self._savepoint and self.is_outside:
            self._end()

    def _check_keys(self) -> None:
        loan = self._loan
        try:
            if loan.lender.key_checks is not KeyChecks.NONE:
                loan.check_keys()
        except IntegrityError:
            loan.has_violated_key = True
            raise

    def _undo(self, undo: Callable[[str], None], savepoint: str) -> None:
        undo(savepoint)
        if savepoint == self._unchecked:
            self._unchecked = None

    def _end(self) -> None:
        loan = self._loan
        block = self._loan.unmanaged
        if loan.has_ended or not (block and loan.settings):
            return
        if loan.link.status() is TransactionStatus.INTRANS:
            self._on_end()
        loan.settings.commit(block)
        loan.settings.close(block, heir=self._outside)
        loan.unmanaged = self._outside

    def _close(self) -> None:
        if len(self) > 1 and not self._loan.has_ended:
            self._loan.refuse(CLOSES_IN_BLOCK)
