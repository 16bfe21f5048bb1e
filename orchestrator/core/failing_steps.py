"""Reports the steps of decided transactions that keep failing, but are not parked yet."""

from collections.abc import Iterable, Iterator
from typing import Final, NamedTuple

from raytx.orchestrator.core.states import Phase
from raytx.orchestrator.core.transaction import Transaction

# A step that has failed less often than this usually succeeds before anybody can look at it.
TRIES_MIN: Final = 3


class FailingStep(NamedTuple):
    """A commit, rollback or perform, with the error of its latest attempt."""

    transaction: str
    step: str
    service: str
    attempts: int
    code: str
    message: str


def failing_steps(transactions: Iterable[Transaction]) -> Iterator[FailingStep]:
    for txn in transactions:
        for name, progress in txn.steps.items() if txn.decided is not None else ():
            is_failing = (
                progress.error_code and progress.phase is Phase.FINISHING and not progress.waits
            )
            if (
                is_failing
                and progress.tries >= TRIES_MIN
                and not (progress.parked or progress.resolved)
            ):
                yield FailingStep(
                    txn.id,
                    name,
                    progress.step.service,
                    progress.tries,
                    progress.error_code,
                    progress.error_message,
                )
