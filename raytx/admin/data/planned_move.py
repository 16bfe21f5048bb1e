"""Ends a loss that has lost nothing, as after a dump or `pg_upgrade` with everything stopped."""

from collections.abc import Iterator
from typing import Final, NamedTuple

from raytx.admin.action_results import ActionResult
from raytx.admin.data.forget import all_matches
from raytx.admin.deployed import open_log
from raytx.admin.number_text import plural
from raytx.admin.operator import IDS_MAX, Operator
from raytx.errors import DefiniteError, ErrorCode
from raytx.orchestrator.transaction_log.queries import TransactionQuery, TransactionSummary
from raytx.storage.place import Place

IF_PLANNED_MOVE: Final = (
    "After a planned move, run `raytx reconcile --nothing-lost` instead, but only if raytx was "
    "stopped before the data was copied, and has not run on the old data since"
)


class FreedWork(NamedTuple):
    is_closed: bool
    retries: list[ActionResult]


def check_nothing_lost(place: Place) -> None:
    """Refuse an operator's word that nothing was lost, if raytx has seen commits go.

    A loss that was closed by force counts too, for as long as it has left work parked.
    """
    losses = place.open_losses()
    if not losses and parked_by_loss(place):
        losses = place.losses()[-1:]
    if commits := sum(loss.turns for loss in losses):
        raise DefiniteError(
            ErrorCode.STILL_OPEN,
            f"--nothing-lost: raytx has counted {plural(commits, 'lost commit')}, so nothing was "
            "changed: follow the advice of `raytx reconcile`",
        )


def parked_by_loss(place: Place) -> list[TransactionSummary]:
    with open_log(place) as log:
        return list(all_matches(log, TransactionQuery(parked=True, code=ErrorCode.FAILOVER.value)))


def free_all(place: Place, operator: Operator, *, who: str, reason: str) -> FreedWork:
    """Close the loss, so that nothing more is parked, and retry everything that it has parked.

    Nobody has asked a provider, so a call whose key is too old is parked again. An interrupted call
    of this function can be repeated.
    """
    check_nothing_lost(place)
    is_closed = operator.close_loss(who=who, reason=reason, force=True)
    retries: list[ActionResult] = []
    # Work that was being parked at the close reaches the log a moment later.
    while left := _not_retried(place, retries):
        for ids, served in _chunks(left):
            retries += operator.retry(ids, who=who, reason=reason, served=served, looked_up=False)
    return FreedWork(is_closed, retries)


def _not_retried(place: Place, retries: list[ActionResult]) -> list[TransactionSummary]:
    retried = {result.transaction for result in retries}
    return [summary for summary in parked_by_loss(place) if summary.transaction not in retried]


def _chunks(parked: list[TransactionSummary]) -> Iterator[tuple[list[str], list[str] | None]]:
    """Only an undecided transaction takes the finding that nothing was served."""
    undecided = [summary.transaction for summary in parked if not summary.decided_ms]
    decided = [summary.transaction for summary in parked if summary.decided_ms]
    for first in range(0, len(undecided), IDS_MAX):
        yield undecided[first : first + IDS_MAX], []
    for first in range(0, len(decided), IDS_MAX):
        yield decided[first : first + IDS_MAX], None
