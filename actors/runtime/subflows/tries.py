"""The tries of a step's `do` or `undo`, each of which is an ordinary transaction.

Try N + 1 begins only after try N has aborted, so at most one try commits. The log keeps the tries
while their parent is open, and begins no `do` once the step's rollback may have been sent. Nothing
here needs to survive a restart.
"""

import asyncio
from typing import Any, Final

from pydantic import BaseModel

from raytx.actors.runtime.subflows.shard_calls import SHARD_CALLS
from raytx.orchestrator.definitions.flow import Flow
from raytx.orchestrator.definitions.saga import in_ms
from raytx.orchestrator.errors import DefiniteError, ErrorCode
from raytx.orchestrator.wire.messages import (
    CancelRequest,
    Command,
    LookupRequest,
    OutcomeMessage,
    OutcomeStatus,
    SubflowCall,
    SubmitRequest,
    Until,
)
from raytx.orchestrator.wire.reasons import Reason, reasons_in
from raytx.orchestrator.wire.subflows import child_key

# After this many tries, the pause between two tries grows with each of them, up to a limit.
QUICK_TRIES: Final = 20
PAUSE_S_PER_TRY, PAUSE_S_MAX = 10, 3_600
DURATION_MS_MIN: Final = 1_000
# These codes are refusals, like the app's own. Any other code of raytx means a bug or an outage.
_REFUSALS: Final = (ErrorCode.TOO_LITTLE, ErrorCode.TOO_LARGE, ErrorCode.CANCELLED)
_TROUBLES: Final = frozenset(ErrorCode).difference(_REFUSALS)


class UnfinishedError(Exception):
    """A try has no outcome yet, or its shard cannot take it now. The argument says why."""


class Tries:
    """Advances the tries of one flow for one message to the `Subflow`.

    Attributes:
        failure: how the previous try has failed, if this object has begun another one.
    """

    def __init__(self, flow: Flow[Any, Any], command: Command, *, is_undo: bool) -> None:
        self.flow, self.failure = flow, ""
        self._command, self._is_undo = command, is_undo
        if (shards := SHARD_CALLS.get(None)) is None:
            problem = "a Subflow cannot run alone: test its flow with `given` or `check_app`"
            raise DefiniteError(ErrorCode.SERVICE_DEFINITION, problem)
        self._shards = shards

    async def run(self, data: BaseModel) -> OutcomeMessage:
        """Return the outcome that ends the tries, after at most one new try.

        Raises:
            UnfinishedError: the latest try is still under way.
            DefiniteError: the latest try has failed.
        """
        payload = self.flow.encode_input(data)
        if self._is_final(end := await self._submit(1, payload)):
            return end
        if number := await self._count():
            end = _ended(await self._shards.ask(LookupRequest(0, self._key(number))))
            if self._is_final(end):
                return end
        if self._may_follow(number):
            self.failure = self._describe(end)
            end = await self._submit(number + 1, payload)
        if not self._is_final(end):
            raise DefiniteError(ErrorCode.SERVICE_ERROR, self._describe(end))
        return end

    async def stop(self) -> OutcomeMessage | None:
        """Cancel the latest try, and return its outcome if it `stands` nevertheless."""
        if not (number := await self._count()):
            return None
        end = _ended(await self._shards.ask(CancelRequest(0, self._key(number))))
        if end.status is OutcomeStatus.REJECTED:
            raise UnfinishedError(end.message)
        return end if stands(end) else None

    def _is_final(self, end: OutcomeMessage) -> bool:
        if stands(end) or self._is_undo or end.status is not OutcomeStatus.ABORTED:
            return stands(end)
        # Only a caller prefers a refusal to a wait for another flow's hold.
        is_held = end.code == ErrorCode.HELD and not self._command.has_no_caller
        return is_held or end.code not in _TROUBLES

    def _may_follow(self, number: int) -> bool:
        """Whether the pause after a try is over; if so, set the pause after the next try."""
        pauses_s, now_s = self._shards.paused_until_s, asyncio.get_running_loop().time()
        if now_s < pauses_s.get(self._key(number), 0) and not self._command.retried:
            return False
        if (slow_tries := number + 1 - QUICK_TRIES) > 0:
            pause_s = min(slow_tries * PAUSE_S_PER_TRY, PAUSE_S_MAX)
            pauses_s.put(self._key(number + 1), now_s + pause_s)
        return True

    async def _submit(self, number: int, payload: bytes) -> OutcomeMessage:
        command, duration_ms = self._command, 0
        # A child that times out before its parent can say why, and the parent reports that.
        if 0 < (left_ms := command.left_ms * 9 // 10) < in_ms(self.flow.deadline_ms):
            duration_ms = max(left_ms, DURATION_MS_MIN)
        call = self._call(number)
        child = child_key(call), self.flow.name, payload, duration_ms
        request = SubmitRequest(0, *child, command.traceparent, called_by=call)
        return _ended(await self._shards.ask(request))

    async def _count(self) -> int:
        """Count the tries, with a number of lookups that is logarithmic in the result."""
        begun, unused = 0, 1
        while await self._has_begun(unused):
            begun, unused = unused, 2 * unused
        while (middle := (begun + unused) // 2) > begun:
            begun, unused = (middle, unused) if await self._has_begun(middle) else (begun, middle)
        return begun

    async def _has_begun(self, number: int) -> bool:
        answer = await self._shards.ask(LookupRequest(0, self._key(number), until=Until.ACCEPTED))
        if answer.status is not OutcomeStatus.ACCEPTED and answer.code != ErrorCode.UNKNOWN:
            raise UnfinishedError(answer.message)
        return answer.status is OutcomeStatus.ACCEPTED

    def _call(self, number: int) -> SubflowCall:
        return SubflowCall(self._command.transaction, self._command.step, self._is_undo, number)

    def _key(self, number: int) -> str:
        return child_key(self._call(number))

    def _describe(self, end: OutcomeMessage) -> str:
        how = (
            f"aborted as {end.transaction}"
            if end.status is OutcomeStatus.ABORTED
            else "was refused"
        )
        return f"flow {self.flow.name!r} {how} with {end.code}: {end.message}"


def stands(end: OutcomeMessage) -> bool:
    """Whether a try has committed, or an operator has resolved it because its effects remain."""
    return end.status is OutcomeStatus.COMMITTED or Reason.RESOLVED in reasons_in(end.message)


def _ended(answer: OutcomeMessage) -> OutcomeMessage:
    """Return an abort, a commit that is visible everywhere, or a rejection that will last."""
    status = answer.status
    is_lasting = not answer.retry_after_ms and answer.code != ErrorCode.DISK_FULL
    if (
        status is OutcomeStatus.ABORTED
        or (status is OutcomeStatus.COMMITTED and answer.applied)
        or (status is OutcomeStatus.REJECTED and is_lasting)
    ):
        return answer
    raise UnfinishedError(answer.message)
