"""Carries a shard's commands to one service, and that service's replies."""

from __future__ import annotations

from collections.abc import Callable
from operator import attrgetter

import msgspec

from raytx.errors import IndefiniteError
from raytx.orchestrator.shard.metrics import ShardMeter
from raytx.rpc.bundling import Channel
from raytx.telemetry.event_log import log_event
from raytx.wire.messages import Command, CommandBundle, Kind, Reply, ReplyBundle, Status
from raytx.wire.records import encode
from raytx.wire.step_names import StepKind

_REPLIES = msgspec.msgpack.Decoder(ReplyBundle)
# Bound to globals for speed, because they are compared with every command.
_PREPARE = Kind.PREPARE
_WORKING = Status.WORKING
_FINAL = (Status.YES, Status.NO, Status.ACK, Status.APPLIED, Status.VIOLATION)


class ServiceChannel(Channel[Command, Reply]):
    """`bundle_of` wraps the commands, and adds the shard's epochs if its last argument is true."""

    key = attrgetter("transaction", "step")
    # After an outage, the oldest orders go ahead, instead of passing each step with the backlog.
    first_bundle_max = 32

    def __init__(
        self,
        service: str,
        bundle_of: Callable[[list[Command], bool], CommandBundle],
        receive: Callable[[list[Reply]], None],
        meter: ShardMeter,
    ) -> None:
        self._service = service
        self._bundle_of = bundle_of
        self._receive = receive
        self._meter = meter
        self._knows_epochs = False

    def encode(self, operations: list[Command]) -> bytes:
        return encode(self._bundle_of(operations, not self._knows_epochs))

    def decode(self, answer: bytes) -> tuple[str, list[Reply], int]:
        bundle = _REPLIES.decode(answer)
        self._knows_epochs = bool(bundle.conversation)
        return bundle.conversation, bundle.replies, 0

    def deliver(self, results: list[Reply]) -> None:
        self._receive(results)

    @staticmethod
    def settles(result: Reply, operation: Command) -> bool:
        """Return whether a reply ends a command.

        A vote or acknowledgement settles every attempt of its execution, while a transient reply
        settles only its own attempt. A command that the service is working on stays outstanding, so
        that the command is resent on the next connection if the service dies. So does a prepare
        whose vote has conditions, because the service may send a new vote.
        """
        if result.kind is not operation.kind or result.status is _WORKING or result.after:
            return False
        return result.execution == operation.execution and (
            result.attempt >= operation.attempt or result.status in _FINAL
        )

    def size(self, operation: Command) -> int:
        return len(operation.request)

    def finishes(self, operation: Command, /) -> bool:
        # The core reports separately when a caller awaits a commit or rollback; see
        # `Effects.urgent`.
        return operation.kind is not _PREPARE

    def lost(self, error: IndefiniteError) -> None:
        self._knows_epochs = False
        self._meter.lost(self._service)
        log_event(
            "service_lost",
            level="WARNING",
            service=self._service,
            code=error.code,
            message=error.message,
        )


def frees_rows(command: Command) -> bool:
    """Whether the steps that wait for a row in a service's own database may wait for this."""
    return command.kind is not _PREPARE or command.step_kind is StepKind.SEAL
