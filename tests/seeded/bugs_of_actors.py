"""Bugs in the code around the protocol: shard, log, client, batching and service actor.

Retries and timeouts hide most of them, so that every transaction still ends correctly.
"""

from __future__ import annotations

from typing import Final

from seeded.patching import Bug, Edit

_SHARD = "raytx.orchestrator.shard.actor:Shard"
_APPENDER = "raytx.orchestrator.shard.log_append:Appender"
_WRITER = "raytx.orchestrator.transaction_log.group_commit:LogWriter"
_CONNECTION = "raytx.orchestrator.client.connection:Connection"
_BATCHING = "raytx.orchestrator.rpc.batching:BatchingClient"
_SERVICE = "raytx.actors.runtime.actor:ServiceActor"

ACTORS: Final = (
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
        "the log does not start the next group",
        "appends that arrived during a commit wait for another call",
        (Edit(f"{_WRITER}._answer", "self._start_next()", ""),),
    ),
    Bug(
        "a group's replies go to the wrong appends",
        "a shard gets the results of another append",
        (Edit(f"{_WRITER}.append", "waiting.append(future)", "waiting.insert(0, future)"),),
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
        (Edit(f"{_BATCHING}._settle", "but=itertools.chain(batch, *self._carrying.values())", ""),),
    ),
    Bug(
        "nobody collects late results",
        "results that missed their call wait for the next operation",
        (Edit(f"{_BATCHING}._pump", "self._start([])", "pass"),),
    ),
    Bug(
        "a service stays busy after a batch",
        "calls without results are held, so that the shard cannot send",
        (Edit(f"{_SERVICE}._finish_batch", "self._server.idle()", ""),),
        "providers",
    ),
    Bug(
        "a message that races with a provider's answer is dropped",
        "its sender gets no reply until it retries",
        (Edit(f"{_SERVICE}._deliver", "self._pending.append(work)", "pass"),),
        "providers",
    ),
)
