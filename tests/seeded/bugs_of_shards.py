"""Bugs in the shard around the core, in the client, and in the bundling between them."""

from __future__ import annotations

from typing import Final

from seeded.patching import Bug, Edit

_APPENDER = "raytx.orchestrator.shard.log_append:Appender"
_SHARD = "raytx.orchestrator.shard.actor:Shard"
_CONNECTION = "raytx.client.connection:Connection"
_BUNDLING_CLIENT = "raytx.rpc.bundling:BundlingClient"

SHARDS: Final = (
    Bug(
        "a repeated append has more records",
        "a retry includes the records that wait, which also stay in the queue",
        (
            Edit(
                f"{_APPENDER}._durable",
                "await asyncio.sleep(delay_s)",
                "await asyncio.sleep(delay_s); records = [*records, "
                "*(EpochRecord(self._epochs[partition_of(r.transaction)], r) for r in "
                "self._queue)]",
            ),
        ),
    ),
    Bug(
        "any attempt's answer counts",
        "a retry keeps its sequence number, and the answer that it was dropped counts",
        (
            Edit(
                f"{_APPENDER}._durable",
                "await asyncio.sleep(delay_s)",
                "await asyncio.sleep(delay_s); self._sequence -= 1",
            ),
            Edit(f"{_APPENDER}._durable", "if not reply.dropped:", "if True:"),
            Edit(f"{_APPENDER}._append", "self._queue[:0] = sent[len(reply.results) :]", "pass"),
        ),
    ),
    Bug(
        "an unanswered append counts as stored",
        "an append whose call fails counts as stored",
        (
            Edit(
                f"{_APPENDER}._durable",
                "await asyncio.sleep(delay_s)",
                "return AppendReply(1, [AppendResult(AppendStatus.STORED, r.record if "
                "hasattr(r.record, 'decision') else None) for r in records])",
            ),
        ),
    ),
    Bug(
        "a foreign partition makes a shard exit",
        "after shards are added, a shard restarts at each inquiry until the new ones have started",
        (
            Edit(
                "raytx.orchestrator.core.recovery.fencing:ownership_of",
                "if not epoch:",
                "if False:",
            ),
        ),
        "generated",
    ),
    Bug(
        "the shard's timer is never moved forward",
        "a retry waits for whichever timer was set before it",
        (Edit(f"{_SHARD}._set_timer", " and self._timer_due_ms <= due_ms", ""),),
    ),
    Bug(
        "records queued during an append are not sent",
        "they wait until another record arrives",
        (Edit(f"{_APPENDER}._stopped", "if self._queue:", "if len(self._queue) > 1:"),),
    ),
    Bug(
        "only the first lookup of a load is answered",
        "the other callers wait until they ask again",
        (Edit(f"{_SHARD}._loaded", "in found:", "in found[:1]:"),),
    ),
    Bug(
        "a returned request is not sent again",
        "a caller whose shard says to retry waits until the connection breaks",
        (Edit(f"{_CONNECTION}._deliver", "again.append(message.number)", "pass"),),
    ),
    Bug(
        "a reload loses the client's requests",
        "requests without an answer are not sent to the new shards",
        (Edit(f"{_CONNECTION}.move", "self._send(operations)", ""),),
    ),
    Bug(
        "a refused copy gives a definite error",
        "the caller gets a definite error, although the other copy commits",
        (Edit(f"{_CONNECTION}._refuse", "is_temporary and number in self._in_doubt", "False"),),
    ),
    Bug(
        "a new session gets its own call again",
        "operations are sent twice after every restart of the server",
        (
            Edit(
                f"{_BUNDLING_CLIENT}._settle",
                "but=itertools.chain(bundle, *self._carrying.values())",
                "",
            ),
        ),
    ),
    Bug(
        "nobody collects late results",
        "results that missed their call wait for the next operation",
        (Edit(f"{_BUNDLING_CLIENT}._pump", "self._start([])", "pass"),),
    ),
)
