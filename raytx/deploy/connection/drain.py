"""Drains a deployment before it stops, refusing new transactions while open ones finish.

The shards refuse new transactions under a lease, which the drain renews at every poll. A shard that
restarts therefore resumes refusing new transactions. If the draining program is killed, the lease
expires and the deployment admits transactions again. The drain does not wait for sleeping flows,
and those flows do not wake during the drain.
"""

import time
from collections.abc import Callable
from contextlib import closing
from functools import partial

import msgspec

from raytx.deploy.connection.attachment import Deployment
from raytx.orchestrator.transaction_log.queries import (
    LEFT_MAX,
    TransactionQuery,
    TransactionSummary,
    how_many,
)
from raytx.orchestrator.transaction_log.reader import LogReader
from raytx.patience import stretched
from raytx.rpc.transport import shard_actor
from raytx.storage.engines import place_at

LEASE_MS = 30_000
ANSWER_S_MAX = 3.0
POLL_S = 0.1
_AWAKE = partial(TransactionQuery, state="open", sleeping=False, limit=LEFT_MAX)


class DrainReport(msgspec.Struct, frozen=True):
    """The transactions that are still open after a drain. They continue at the next start.

    Attributes:
        complete: whether every transaction has ended, apart from those that need an operator.
        left: transactions that are open and not parked, newest first.
        parked: open transactions that wait for an operator; the drain did not wait for them.
        seconds: how long the drain took.
        sleeping: the number of flows that wait for an event or a timer; they stay asleep.
    """

    complete: bool
    left: list[TransactionSummary]
    parked: list[TransactionSummary]
    seconds: float
    sleeping: int = 0


def drain(
    deployment: Deployment, timeout_s: float, progress: Callable[[str], None] = lambda _: None
) -> DrainReport:
    """Refuse new transactions, and wait until only parked transactions and sleepers are open.

    During the drain, submits are refused with E_DRAINING unless they retry an accepted submit. The
    refusals continue for a few seconds after this function returns, so either stop the deployment
    or call `resume`. If the function raises, transactions are admitted again.

    Args:
        deployment: a deployment that this program has started or attached to.
        timeout_s: how long to wait.
        progress: called with the number of open transactions whenever that number changes.

    Raises:
        DefiniteError: E_STORE_REFUSED: the log cannot be read.
    """
    try:
        return _wait(deployment, timeout_s, progress)
    except BaseException:
        resume(deployment)
        raise


def resume(deployment: Deployment) -> None:
    """Admit transactions again at once, when a drained deployment is to keep running."""
    _renew_leases(deployment, 0)


def _wait(deployment: Deployment, timeout_s: float, progress: Callable[[str], None]) -> DrainReport:
    began_s = time.monotonic()
    place = place_at(deployment.data_dir)
    reported = -1
    while True:
        held = _renew_leases(deployment, LEASE_MS)
        with closing(LogReader(place.read_log())) as log:
            left = log.find(_AWAKE(parked=False))
            parked = log.find(_AWAKE(parked=True))
            # If the shards and the log count different numbers of open transactions, a
            # transaction's beginning or end has not reached the log yet.
            at_rest = not left and held == log.open_count()
            seconds = time.monotonic() - began_s
            if at_rest or seconds >= timeout_s:
                sleeping = sum(log.sleeper_counts().values())
                return DrainReport(at_rest, left, parked, round(seconds, 2), sleeping)
        if len(left) != reported:
            reported = len(left)
            aside = f" ({how_many(parked, LEFT_MAX)} more are parked)" if parked else ""
            progress(f"waiting for {how_many(left, LEFT_MAX)} open transactions{aside}")
        time.sleep(POLL_S)


def _renew_leases(deployment: Deployment, lease_ms: int) -> int | None:
    """Renew every shard's lease; return the number of open transactions, or None if unknown."""
    shards = [shard_actor(index) for index in range(deployment.settings.shards)]
    answers = deployment.ask(
        [(shard, "drain", lease_ms) for shard in shards], stretched(ANSWER_S_MAX)
    )
    counts: list[int | None] = [
        msgspec.msgpack.decode(answer) for answer in answers if answer is not None
    ]
    known = [count for count in counts if count is not None]
    # If a shard is restarting, the count is unknown until a later poll.
    return sum(known) if len(known) == len(shards) else None
