"""Seeded bugs in the rules for commits that are applied before they are synced."""

from typing import Final

from seeded.patching import Bug, Edit

_RUN = "raytx.actors.runtime.rounds.round_runner:RoundRunner.run"
_UNSYNCED = "raytx.actors.runtime.rounds.unsynced"

SYNCS: Final = (
    Bug(
        "an unsynced commit is acknowledged",
        "a service answers ACK instead of APPLIED",
        (Edit(_RUN, "if tables.is_synced:", "if True:"),),
        "locking order",
    ),
    Bug(
        "a repeated commit does not sync",
        "a service acknowledges a commit because it finds the row, which may be unsynced",
        (
            Edit(_RUN, "ending is Ending.SYNC", "False"),
            Edit(_RUN, "if tables.is_synced:", "if tables.is_synced or not may_skip:"),
        ),
        "locking order",
    ),
    Bug(
        "a shard takes APPLIED for ACK",
        "a transaction ends before its commits are durable",
        (
            Edit(
                "raytx.orchestrator.core.commit.finishing:Finishing.on_reply",
                "reply.status is not _ACK",
                "reply.status not in (_ACK, _APPLIED)",
            ),
        ),
        "locking order",
    ),
    Bug(
        "a shard does not repeat an applied commit soon",
        "the commit stays unsynced, and its transaction open, for much longer than a tick",
        (
            Edit(
                "raytx.orchestrator.core.commit.finishing:Finishing._on_applied",
                "SYNC_EVERY_MS - since_ms",
                "5_000",
            ),
        ),
        "locking order",
    ),
    Bug(
        "a service serves before it redoes its commits",
        "after a crash, queries miss a commit that was reported as applied",
        (
            Edit(
                "raytx.actors.runtime.service_actor:ServiceActor._recover",
                "self._locking is None",
                "True",
            ),
        ),
        "locking order",
    ),
    Bug(
        "votes are not synced",
        "a round of prepares skips its sync, as a round of commits may",
        (
            Edit(
                f"{_UNSYNCED}:may_skip_sync",
                "command.locks.may_skip_sync",
                "(command.locks.may_skip_sync or command.kind is Kind.PREPARE)",
            ),
            Edit(_RUN, " or this_round.stored_locks.keys() - this_round.changed.keys()", ""),
            Edit(
                _RUN,
                "bool(this_round.changed)",
                "bool(this_round.changed or this_round.stored_locks)",
            ),
        ),
        "locking order",
    ),
    Bug(
        "a service outlives a loss unawares",
        "the server has lost unsynced commits, but their owner continues from its caches",
        (
            Edit(
                "raytx.storage.memory.tables:MemoryTables.confirm",
                "len(self._journal.entries) < self._length",
                "False",
            ),
        ),
        "locking order",
    ),
)
