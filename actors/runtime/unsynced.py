"""Which batches of a serializable service skip their sync, and how their loss is repaired.

The log has the decision, and a synced lock row has the writes, so a commit can be applied before it
is durable. Its reply is then APPLIED instead of ACK, and the shard repeats the message later. If a
crash loses the commit, its lock rows return, and the service commits them again before it serves.

A store loses only its latest commits. Every vote is synced, so no vote rests on a lost commit.
"""

from collections.abc import Collection, Iterable, Iterator
from typing import Final

from msgspec.structs import replace

from raytx.actors.runtime.locking.locks import LockTable
from raytx.orchestrator.wire.messages import Command, Inquiry, Kind, Position, Reply, Status

# A larger batch is synced at once, because repeating its messages would cost more than the sync.
UNSYNCED_MESSAGES_MAX: Final = 16


def may_skip_sync(commands: Collection[Command], locks: LockTable) -> bool:
    """Whether a batch consists of a few commits and rollbacks whose senders will repeat them."""
    return len(commands) <= UNSYNCED_MESSAGES_MAX and all(
        command.may_skip_sync and not _frees_successors(command, locks) for command in commands
    )


def not_yet_durable(reply: Reply | None) -> Reply | None:
    """Turn an acknowledgement into APPLIED."""
    is_ack = reply is not None and reply.status is Status.ACK
    return replace(reply, status=Status.APPLIED) if reply and is_ack else reply


def commits_to_redo(held: Iterable[Inquiry], position: Position) -> Iterator[Command]:
    """Yield a commit for each lock row whose execution the log has committed."""
    committed = {one.transaction: one.execution for one in position.committing}
    for one in held:
        if committed.get(one.transaction) == one.execution:
            yield Command(
                one.transaction, one.step, Kind.COMMIT, 0, one.epoch, "", execution=one.execution
            )


def _frees_successors(command: Command, locks: LockTable) -> bool:
    """Whether this is a rollback with entries behind it.

    Such a rollback must not be lost. Only commits are redone, and they would wait for its entry.
    """
    entry = locks.entries.get(command.transaction)
    return command.kind is Kind.ROLLBACK and entry is not None and bool(entry.behind)
