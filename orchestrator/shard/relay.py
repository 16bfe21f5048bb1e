"""Carries a shard's own requests to the shard that owns their key, which may be the same shard.

The requests come from `Tx.start`, `Tx.signal` and schedules. To its parent's shard, the relay looks
like the service `OWN_SERVICE`. To the owner of the key, the relay looks like a client.

A signal whose receiver does not exist is retried, and is parked if the receiver never begins.
"""

from __future__ import annotations

import asyncio
import itertools
from collections.abc import Callable, Iterable, Sequence
from operator import attrgetter

import msgspec

from raytx.errors import ErrorCode
from raytx.rpc.bundling import BundlingClient, Channel
from raytx.rpc.transport import MakePort, shard_actor
from raytx.wire.batches import given_key
from raytx.wire.identities import child_identity
from raytx.wire.ids import partition_of_key
from raytx.wire.messages import (
    SCHEMA_VERSION,
    ClientBundle,
    Command,
    OutcomeBundle,
    OutcomeMessage,
    OutcomeStatus,
    Parent,
    Reply,
    SignalRequest,
    Status,
    SubmitRequest,
)
from raytx.wire.receipt_names import OrderName, lasting_key, name_without_id
from raytx.wire.records import Begun, encode
from raytx.wire.sends import StartStep, decode_send

# The names of relays begin with this text.
RELAY_PREFIX = "relay-"
RelayedRequest = SubmitRequest | SignalRequest
_OUTCOMES = msgspec.msgpack.Decoder(OutcomeBundle)


class Relay(Channel[RelayedRequest, OutcomeMessage]):
    """Sends each request until it is answered.

    Args:
        name: the relay's name as a client of the shards.
        shard: the index of this shard, and the number of shards.
        make_port: makes the ports to other shards.
        handle: handles a bundle in this shard. The answers must be passed to `deliver`.
        receive: gets the replies to the commands.
        sender_of: returns the first record of a flow that is in the shard's memory.
    """

    key = attrgetter("number")

    def __init__(
        self,
        name: str,
        shard: tuple[int, int],
        make_port: MakePort,
        handle: Callable[[ClientBundle], None],
        receive: Callable[[list[Reply]], None],
        *,
        sender_of: Callable[[str], Begun | None],
    ) -> None:
        self.name = name
        (self._index, self._shards) = shard
        self._make_port = make_port
        self._handle = handle
        self._receive = receive
        self._sender_of = sender_of
        self._clients: dict[int, BundlingClient[RelayedRequest, OutcomeMessage]] = {}
        self._counter = itertools.count(1)
        # A step keeps its number until it is answered, so an answer counts for the latest attempt.
        self._numbers: dict[tuple[str, str], int] = {}
        self._commands: dict[int, Command] = {}
        self._futures: dict[int, asyncio.Future[OutcomeMessage]] = {}

    def send(self, commands: Iterable[Command]) -> None:
        """Perform the starts and signals of committed flows."""
        requests = []
        for command in commands:
            step = command.transaction, command.step
            number = self._numbers[step] = self._numbers.get(step) or next(self._counter)
            self._commands[number] = command
            requests.append(_request_of(number, command, self._sender_of(command.transaction)))
        self._route(requests)

    def forget(self, step: tuple[str, str]) -> None:
        """Stop sending a step that an operator has resolved."""
        number = self._numbers.pop(step, 0)
        self._commands.pop(number, None)
        for client in self._clients.values():
            client.forget(number)

    async def submit(self, request: SubmitRequest) -> OutcomeMessage:
        """Submit a transaction under a new request number, and return the shard's answer."""
        (answer,) = await self.submit_all([request])
        return answer

    async def submit_all(self, requests: Sequence[SubmitRequest]) -> list[OutcomeMessage]:
        numbered = [msgspec.structs.replace(one, number=next(self._counter)) for one in requests]
        futures = {one.number: asyncio.get_running_loop().create_future() for one in numbered}
        self._futures |= futures
        self._route(numbered)
        return [await future for future in futures.values()]

    def deliver(self, results: Sequence[OutcomeMessage]) -> None:
        replies = []
        for outcome in results:
            if (command := self._commands.pop(outcome.number, None)) is not None:
                del self._numbers[command.transaction, command.step]
                replies.append(_reply_to(command, outcome))
            elif (future := self._futures.pop(outcome.number, None)) and not future.done():
                future.set_result(outcome)
        if replies:
            self._receive(replies)

    def encode(self, operations: list[RelayedRequest]) -> bytes:
        return encode(self._bundle_of(operations))

    def decode(self, answer: bytes) -> tuple[str, list[OutcomeMessage], int]:
        bundle = _OUTCOMES.decode(answer)
        return bundle.conversation, bundle.outcomes, bundle.sent

    def settles(self, _result: OutcomeMessage, _operation: RelayedRequest, /) -> bool:
        return True

    def size(self, operation: RelayedRequest) -> int:
        return len(operation.input if isinstance(operation, SubmitRequest) else operation.body)

    def _route(self, requests: Iterable[RelayedRequest]) -> None:
        by_shard: dict[int, list[RelayedRequest]] = {}
        for request in requests:
            by_shard.setdefault(partition_of_key(request.key) % self._shards, []).append(request)
        for index, own in by_shard.items():
            if index == self._index:
                # The shard is still applying the effects that contain these requests.
                asyncio.get_running_loop().call_soon(self._handle, self._bundle_of(own))
                continue
            if index not in self._clients:
                port = self._make_port(shard_actor(index), "exchange")
                self._clients[index] = BundlingClient(port, self)
            self._clients[index].send(own)

    def _bundle_of(self, requests: Sequence[RelayedRequest]) -> ClientBundle:
        submits = [request for request in requests if isinstance(request, SubmitRequest)]
        signals = [request for request in requests if isinstance(request, SignalRequest)]
        return ClientBundle(SCHEMA_VERSION, self.name, submits, signals=signals, knows_waiting=True)


def is_temporary(refusal: OutcomeMessage) -> bool:
    """Whether a request was refused because of an overload, a pause or a restart."""
    return (
        refusal.status is OutcomeStatus.RETRY
        or refusal.retry_after_ms > 0
        or refusal.code == ErrorCode.DISK_FULL
    )


def _request_of(number: int, command: Command, sender: Begun | None) -> RelayedRequest:
    step = decode_send(command.request)
    parent = Parent(command.transaction, command.step, command.traceparent)
    if isinstance(step, StartStep):
        own_identity = command.identity or parent.transaction
        # The key of `then` may contain the id of the batch's parent, which a restore changes.
        named = msgspec.structs.replace(step, key="") if step.ends_batch else step
        parent = msgspec.structs.replace(
            parent,
            identity=child_identity(parent.transaction, own_identity, named),
            parent_identity=own_identity if step.is_batch else "",
        )
        if sender is not None:
            parent = _with_names(parent, step, sender)
        return SubmitRequest(
            number,
            step.key,
            step.flow,
            step.input,
            duration_ms=0,
            origin=parent,
            start_ms=step.at_ms,
        )
    return SignalRequest(
        number,
        step.key,
        transaction="",
        event=step.event,
        item=step.item,
        body=step.body,
        sender=f"transaction {command.transaction}",
        origin=parent,
    )


def _reply_to(command: Command, outcome: OutcomeMessage) -> Reply:
    if outcome.status is OutcomeStatus.ACCEPTED:
        return Reply(
            command.transaction,
            command.step,
            command.kind,
            command.attempt,
            Status.ACK,
            result=outcome.transaction.encode(),
        )
    if is_temporary(outcome):
        status = Status.NOT_YET
    else:
        # The flow that an event is meant for may be about to start.
        status = Status.ERROR if outcome.code == ErrorCode.UNKNOWN else Status.NO
    return Reply(
        command.transaction,
        command.step,
        command.kind,
        command.attempt,
        status,
        outcome.code,
        _explained(command, outcome),
        retry_after_ms=outcome.retry_after_ms,
    )


def _explained(command: Command, refusal: OutcomeMessage) -> str:
    """Say which key is meant if a batch cannot start, because the flow has named many."""
    is_used = refusal.code in (ErrorCode.KEY_CONFLICT, ErrorCode.KEY_SPENT)
    step = decode_send(command.request) if is_used else None
    if not (isinstance(step, StartStep) and step.is_batch):
        return refusal.message
    return (
        f"tx.start_all has started no child, because its key {given_key(step.key)!r} was used "
        f"before: give each run's batch a key of its own ({refusal.message})"
    )


def _with_names(origin: Parent, step: StartStep, sender: Begun) -> Parent:
    """Add the names by which a repeat of the started work finds its receipts."""
    if step.is_batch:
        return msgspec.structs.replace(origin, parent_name=OrderName.of(sender).name)
    if step.ends_batch and isinstance(sender.origin, Parent):
        parent = sender.origin.transaction, sender.origin.parent_name
    elif sender.transaction in step.key:
        parent = sender.transaction, OrderName.of(sender).name
    else:
        return origin
    name = name_without_id(step.key, origin.identity, *parent)
    lasting = lasting_key(step.key, *parent)
    return msgspec.structs.replace(origin, receipt_name=name, lasting_key=lasting)
