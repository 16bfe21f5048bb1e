"""Which rounds of a serializable service skip their sync, and how their loss is repaired.

A carried vote needs no sync, because the log stores it with the decision. The log or a stored lock
row thus has the writes of every commit, so a commit can be applied before it is durable. Its reply
is then APPLIED instead of ACK, and the shard repeats the message later.

A store loses only its latest commits. Before it serves, a restarted service therefore commits its
decided lock rows again, and then the carried votes in the order of the log. A stored vote is synced
together with everything before it, so none rests on a lost commit.
"""

from collections.abc import Collection, Iterable, Iterator
from enum import Enum, auto
from typing import Final

from msgspec.structs import replace

from raytx.actors.runtime.steps.ledger import Retention
from raytx.actors.runtime.steps.locks import LockTable
from raytx.errors import InvariantViolation
from raytx.wire.ids import began_ms_of
from raytx.wire.messages import ALL_EXECUTIONS, Command, Inquiry, Kind, Position, Reply, Status

# A larger round is synced at once, because repeating its messages would cost more than the sync.
UNSYNCED_MESSAGES_MAX: Final = 16
_PREPARE = Kind.PREPARE
_ROLLBACK = Kind.ROLLBACK


class Ending(Enum):
    """What a round does in its store before its replies leave."""

    NOTHING = auto()
    # Check that this process still owns the store, because the replies come from its caches.
    CONFIRM = auto()
    # Also sync earlier commits, whose ledger rows this round acknowledges.
    SYNC = auto()
    COMMIT_UNSYNCED = auto()
    COMMIT_SYNCED = auto()


def ending_of(
    *, may_skip: bool, writes: bool, promises: bool, only_carries: bool, only_calls: bool = False
) -> Ending:
    """Decide whether a round is synced.

    Args:
        may_skip: the result of `may_skip_sync`; always false for a compensating service.
        writes: whether the round changes ledger rows or the retention.
        promises: whether it stores a vote, a hold or an epoch, none of which a redo restores.
        only_carries: whether all replies are carried votes, which the log itself fences.
        only_calls: whether it has no replies, and only starts commits at a provider. Those rest on
            the decision alone, and any process may repeat them.
    """
    if promises or (writes and not may_skip):
        return Ending.COMMIT_SYNCED
    if writes:
        return Ending.COMMIT_UNSYNCED
    if only_calls:
        return Ending.NOTHING
    if not may_skip:
        return Ending.SYNC
    return Ending.NOTHING if only_carries else Ending.CONFIRM


def may_skip_sync(commands: Iterable[Command], locks: LockTable) -> bool:
    """Whether a round has only a few commits and final rollbacks, which will all be repeated."""
    finishing = 0
    for command in commands:
        if command.kind is _PREPARE or _is_release(command):
            continue
        finishing += 1
        if finishing > UNSYNCED_MESSAGES_MAX or not command.locks.may_skip_sync:
            return False
        if command.kind is _ROLLBACK and _frees_successors(command, locks):
            return False
    return True


def asks_for_few_votes(commands: Collection[Command]) -> bool:
    """Whether a round has only a few prepares, and their votes will be carried."""
    return len(commands) <= UNSYNCED_MESSAGES_MAX and all(
        command.kind is _PREPARE and not command.stores_vote for command in commands
    )


def expects_sync(commands: Iterable[Command]) -> bool:
    """Forecast from its messages alone whether a serializable service's round will sync."""
    return any(
        command.stores_vote if command.kind is _PREPARE else not command.locks.may_skip_sync
        for command in commands
    )


def not_yet_durable(reply: Reply | None) -> Reply | None:
    """Turn an acknowledgement into APPLIED."""
    if reply is None or reply.status is not Status.ACK:
        return reply
    return replace(reply, status=Status.APPLIED)


def commits_to_redo(held: Iterable[Inquiry], position: Position) -> Iterator[Command]:
    """Yield a commit for each lock row whose execution the log has committed."""
    committed = {commit.transaction: commit.execution for commit in position.committing}
    for inquiry in held:
        if committed.get(inquiry.transaction) == inquiry.execution:
            yield Command(
                inquiry.transaction,
                inquiry.step,
                Kind.COMMIT,
                attempt=0,
                epoch=inquiry.epoch,
                operation="",
                execution=inquiry.execution,
            )


def is_lost(transaction: str, own: Retention, listed_under: Retention) -> bool:
    """Whether a carried commit that has no ledger row must be redone, or was applied and purged.

    `own` is the store's retention, and `listed_under` is the log's at the moment when it listed the
    commit. The log lets a commit expire only after every service has made it durable.

    Raises:
        InvariantViolation: the list is too old to tell. A deferred transaction can expire, and
            become exempt again when it wakes. The service's next start gets a new list.
    """
    if own.joined(listed_under.watermark_ms, listed_under.exempt).has_expired(transaction):
        return False
    if own.watermark_ms > max(listed_under.watermark_ms, began_ms_of(transaction)):
        raise InvariantViolation(
            f"the log's list of commits to redo is older than this service's retention, so the "
            f"ledger rows of {transaction} may have been purged"
        )
    return True


def _is_release(command: Command) -> bool:
    return command.kind is _ROLLBACK and 0 < command.execution < ALL_EXECUTIONS


def _frees_successors(command: Command, locks: LockTable) -> bool:
    """Whether a rollback drops a stored entry with entries behind it.

    Such a rollback must not be lost. Only commits are redone, and they would wait for its entry.
    """
    entry = locks.entries.get(command.transaction)
    return entry is not None and not entry.is_carried and bool(entry.behind)
