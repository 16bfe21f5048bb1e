"""Runs the steps of this shard's batches, as the service `BATCH_SERVICE`; see `batch_flow`.

Nothing is stored here. A step can be repeated at any time, because each child has its key.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Coroutine, Iterable, Sequence
from dataclasses import dataclass, field
from typing import Any, Final

from raytx.definitions.batch import Batch, ChildPositions, Findings
from raytx.errors import ErrorCode
from raytx.orchestrator.shard.log_load import LoadPort
from raytx.orchestrator.shard.relay import is_temporary
from raytx.orchestrator.transaction_log.logged_batch import outcome_of_child, outcome_of_earlier
from raytx.rpc.transport import call_until_answered
from raytx.values.codec import codec_of
from raytx.wire.batches import BATCH_SERVICE, CHECK, COUNT, LEFT_OUT, START_REST
from raytx.wire.identities import child_identity
from raytx.wire.log_messages import SpentKey
from raytx.wire.messages import (
    Command,
    Kind,
    OutcomeMessage,
    OutcomeStatus,
    Parent,
    Reply,
    Status,
    SubmitRequest,
)
from raytx.wire.receipt_names import lasting_key, name_without_id
from raytx.wire.records import Begun
from raytx.wire.sends import StartStep

# How many children are submitted, or looked up, before other work gets a chance.
STARTS_AT_ONCE: Final = 64
LOOKUPS_AT_ONCE: Final = 250
# How long after a step the inputs of a batch that has gone to sleep or ended leave memory.
KEEP_S: Final = 1.0
# The answers to a submit after which the key has a transaction, or has had one.
_TAKEN: Final = (ErrorCode.KEY_ABORTED, ErrorCode.KEY_SPENT)


@dataclass(eq=False)
class _Step:
    """A step that has been asked for, with what its attempts have achieved so far."""

    command: Command
    begun: Begun
    batch: Batch
    left: list[int]
    found: list[tuple[int, str]] = field(default_factory=list)
    is_running: bool = False


class BatchSteps:
    """Starts children through the relay, and looks their outcomes up in the log.

    Args:
        log: the log.
        submit: submits a transaction to the shard that owns its key.
        begun_of: returns the record of an open transaction, or None.
        receive: gets the replies to the commands.
        spawn: runs a task.
    """

    def __init__(
        self,
        log: LoadPort,
        submit: Callable[[Sequence[SubmitRequest]], Awaitable[list[OutcomeMessage]]],
        begun_of: Callable[[str], Begun | None],
        receive: Callable[[list[Reply]], None],
        spawn: Callable[[Coroutine[Any, Any, None]], object],
    ) -> None:
        self._log = log
        self._submit = submit
        self._begun_of = begun_of
        self._receive = receive
        self._spawn = spawn
        # The latest step of each batch.
        self._steps: dict[str, _Step] = {}

    def send(self, commands: Iterable[Command]) -> None:
        for command in commands:
            if command.kind is not Kind.PREPARE:
                self._reply(command, Status.ACK)
            elif (step := self._step_for(command)) is not None:
                self._begin(step)

    def _begin(self, step: _Step) -> None:
        # This report renews the batch's deadline, which only a failing step may reach.
        if step.is_running or step.command.operation != START_REST:
            self._reply(step.command, Status.WORKING, is_queued=True, is_excused=True)
        if not step.is_running:
            step.is_running = True
            self._spawn(self._run(step))

    def _step_for(self, command: Command) -> _Step | None:
        step = self._steps.get(command.transaction)
        if step is not None and step.command.step == command.step:
            step.command = command
            return step
        if (begun := self._begun_of(command.transaction)) is None:
            return None
        batch = step.batch if step else Batch.decode(begun.input)
        positions = codec_of(ChildPositions).decode(command.request).positions()
        self._steps[command.transaction] = _Step(command, begun, batch, positions)
        return self._steps[command.transaction]

    async def _run(self, step: _Step) -> None:
        is_lookup = step.command.operation in (CHECK, COUNT)
        refusal = None
        while step.left and refusal is None:
            refusal = await (self._look_up(step) if is_lookup else self._start(step))
        step.is_running = False
        asyncio.get_running_loop().call_later(KEEP_S, self._forget_absent)
        if refusal is None:
            result, _ = codec_of(Findings).encode(Findings.of(step.found))
            self._reply(step.command, Status.YES, result=result)
            return
        key, outcome = refusal
        is_waiting = is_temporary(outcome) or outcome.status is OutcomeStatus.ACCEPTED
        self._reply(
            step.command,
            Status.NOT_YET if is_waiting else Status.ERROR,
            code=outcome.code,
            message=f"the child {key!r} cannot start: {outcome.message}",
            retry_after_ms=outcome.retry_after_ms,
        )

    async def _look_up(self, step: _Step) -> None:
        positions = {step.batch.keys[one]: one for one in step.left[:LOOKUPS_AT_ONCE]}
        found = await call_until_answered(lambda: self._log.load([*positions], [], is_brief=True))
        outcome_of = outcome_of_earlier if step.command.operation == CHECK else outcome_of_child
        for one in found:
            if (code := outcome_of(one)) is not None:
                key = one.key if isinstance(one, SpentKey) else one.begun.key
                step.found.append((positions[key], code))
        del step.left[:LOOKUPS_AT_ONCE]

    async def _start(self, step: _Step) -> tuple[str, OutcomeMessage] | None:
        """Submit the next few children. Return the key and the refusal of one that has to wait."""
        positions = step.left[:STARTS_AT_ONCE]
        outcomes = await self._submit([_request_of(step, position) for position in positions])
        refused = {}
        for position, outcome in zip(positions, outcomes, strict=True):
            # The log names no transaction if the batch is no longer open there.
            is_accepted = outcome.status is OutcomeStatus.ACCEPTED
            if outcome.code in (ErrorCode.KEY_CONFLICT, ErrorCode.KEY_LOST):
                step.found.append((position, ErrorCode.KEY_USED))
            elif (is_accepted and outcome.transaction) or outcome.code in _TAKEN:
                continue
            elif is_accepted or is_temporary(outcome) or step.command.operation == START_REST:
                refused[position] = outcome
            else:
                step.found.append((position, LEFT_OUT))
        # Those that were refused go last, so that they keep no other from starting.
        step.left = [*step.left[len(positions) :], *refused]
        return next(((step.batch.keys[one], why) for one, why in refused.items()), None)

    def _forget_absent(self) -> None:
        self._steps = {txn: step for txn, step in self._steps.items() if self._begun_of(txn)}

    def _reply(self, command: Command, status: Status, **more: Any) -> None:
        reply = Reply(
            command.transaction, command.step, command.kind, command.attempt, status, **more
        )
        # The shard may still be applying the effects that contain the command.
        asyncio.get_running_loop().call_soon(self._receive, [reply])


def _request_of(step: _Step, position: int) -> SubmitRequest:
    """A child gets the identity that `Tx.start` would have given it in the batch's parent."""
    begun = step.begun
    start = StartStep(step.batch.keys[position], step.batch.flow, step.batch.inputs[position])
    if isinstance(parent := begun.origin, Parent):
        identity = child_identity(parent.transaction, parent.parent_identity, start)
        name = name_without_id(start.key, identity, parent.transaction, parent.parent_name)
        lasting = lasting_key(start.key, parent.transaction, parent.parent_name)
    else:
        # An earlier release has let an operator redrive the batch.
        identity = child_identity(begun.transaction, begun.identity, start)
        name = ""
        lasting = ""
    origin = Parent(
        begun.transaction,
        BATCH_SERVICE,
        step.command.traceparent,
        identity,
        receipt_name=name,
        lasting_key=lasting,
    )
    return SubmitRequest(0, start.key, start.flow, start.input, duration_ms=0, origin=origin)
