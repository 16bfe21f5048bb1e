"""The parts of a service's actor that its background jobs use."""

import asyncio
from collections.abc import Callable, Coroutine
from dataclasses import dataclass
from typing import Any

from raytx.actors.runtime.metrics import ServiceMeter
from raytx.orchestrator.rpc.transport import RemoteOwners
from raytx.orchestrator.storage.writer_thread import Writer
from raytx.orchestrator.wire.messages import CommandBatch


@dataclass(frozen=True, slots=True)
class ServiceParts:
    """The parts that `Inquirer` and `WoundSender` both use to ask shards about open steps.

    Args:
        owner: reaches the shard that owns a transaction.
        writer: runs the jobs that use the database or the lock table.
        spawn: starts a task whose failure stops the actor.
        obey: queues the commits and rollbacks in the shards' answers.
    """

    name: str
    owner: RemoteOwners
    writer: Writer
    meter: ServiceMeter
    spawn: Callable[[Coroutine[Any, Any, None]], asyncio.Task[None]]
    obey: Callable[[list[CommandBatch]], None]
