"""The reasons for refusing a deploy, and the wait for those that pass by themselves."""

import time
from collections.abc import Collection, Iterable, Sequence
from contextlib import closing
from typing import Final, NamedTuple

from raytx.errors import DefiniteError, ErrorCode
from raytx.storage.log_rows import load_stored
from raytx.storage.place import Place

# How long a reload waits for transactions that the new code would change.
WAIT_S_MAX: Final = 10.0
# How many transactions are read at once. Each input can take up to 4 MiB.
CHUNK_SIZE: Final = 200


class Obstacle(NamedTuple):
    """A reason for refusing a deploy.

    `message` includes the remedy, and names the first of the `transactions`. The obstacle passes
    when all of those have ended; without any, it stays. `flow` is "" unless it concerns one flow.
    """

    message: str
    transactions: Sequence[str] = ()
    flow: str = ""


class UnfitCodeError(DefiniteError):
    """The E_CONFIG of a refused deploy, with the ids of all transactions that are in its way."""

    transactions: Collection[str] = ()


def refuse(obstacles: Iterable[Obstacle]) -> None:
    """Raise E_CONFIG if there are obstacles, listing each kind once."""
    if obstacles := list(obstacles):
        error = UnfitCodeError(ErrorCode.CONFIG, _refusal(obstacles))
        error.transactions = {txn for obstacle in obstacles for txn in obstacle.transactions}
        raise error


def ending_soon(place: Place, transactions: Collection[str], until_ms: float) -> set[str]:
    """Return the transactions that are neither parked nor asleep beyond a time in Unix ms."""
    ids = sorted(transactions)
    with closing(place.read_log()) as log:
        return {
            stored.begun.transaction
            for start in range(0, len(ids), CHUNK_SIZE)
            for stored in load_stored(log, ids[start : start + CHUNK_SIZE])
            if not stored.parked and ((stored.flow and stored.flow.due_ms) or 0) < until_ms
        }


def lasting(place: Place, found: Sequence[Obstacle]) -> list[Obstacle]:
    """Leave out the obstacles that will pass within seconds, if the deployment keeps serving."""
    ids = {txn for obstacle in found for txn in obstacle.transactions}
    soon = ending_soon(place, ids, (time.time() + WAIT_S_MAX) * 1_000)
    return [one for one in found if not (one.transactions and soon >= set(one.transactions))]


def _refusal(obstacles: Sequence[Obstacle]) -> str:
    kinds: dict[str, list[Obstacle]] = {}
    for obstacle in obstacles:
        kind = (
            obstacle.message.replace(obstacle.transactions[0], "")
            if obstacle.transactions
            else obstacle.message
        )
        kinds.setdefault(kind, []).append(obstacle)
    lines = [_describe(same) for same in kinds.values()]
    if len(lines) == 1:
        return lines[0]
    listed = "".join(f"\n{number}. {line}" for number, line in enumerate(lines, 1))
    return f"{len(lines)} obstacles keep the new code from being deployed:{listed}"


def _describe(same: Sequence[Obstacle]) -> str:
    first = same[0]
    more = len({txn for obstacle in same for txn in obstacle.transactions}) - 1
    if more < 1:
        return first.message
    return first.message.replace(
        first.transactions[0], f"{first.transactions[0]} (and {more:,} more)", 1
    )
