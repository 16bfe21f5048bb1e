"""Hands a transaction without a caller to the deployment, however long that takes.

A start fails in only two ways, so that a queue's consumer knows what to do with its message. After
a `DefiniteError` the same request would fail again. After an `IndefiniteError` it may succeed.
"""

import asyncio
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from typing import Any

from raytx.client.connection import Connection
from raytx.client.follow import RETRY_S_MAX
from raytx.client.handle import Handle
from raytx.client.start_inputs import StartInput, UncheckedStartInput, code_differs
from raytx.deploy.connection.attachment import Deployment
from raytx.errors import DefiniteError, ErrorCode, RaytxError, RefusedForNowError, unreachable_error
from raytx.storage.place import Place


class Start:
    """One call of `Client.start`. `submit` sends a delayed submit, which has no caller."""

    def __init__(
        self,
        connection: Connection,
        place: Place,
        given: StartInput | UncheckedStartInput,
        submit: Callable[[], Handle[Any]],
    ) -> None:
        self._connection = connection
        self._place = place
        self._given = given
        self._submit = submit
        self._obstacle = ""
        # If there is room, submit at once, so that a later request for the key cannot overtake it.
        self._handle = submit() if connection.waiting < connection.starts.in_flight_max else None

    async def stored(self, timeout_s: float | None) -> str:
        """Return the transaction's id once it is durable."""
        try:
            with suppress(TimeoutError):
                async with (
                    asyncio.timeout(timeout_s),
                    self._connection.starts.rooms[self._given.name],
                ):
                    return await self._retry()
        finally:
            self._withdraw()
        why = self.why_waiting() or "the deployment is overloaded or does not answer"
        raise unreachable_error(
            f"the start was not confirmed within {timeout_s:g} s ({why}): try again with the same "
            "key"
        )

    def why_waiting(self) -> str:
        number = self._handle.number if self._handle else 0
        return self._connection.why_waiting(number) or self._obstacle

    async def _retry(self) -> str:
        while True:
            handle = self._handle = self._handle or self._submit()
            try:
                transaction = await handle.accepted()
                await self._check_earlier_use(handle, transaction)
            except RaytxError as error:
                if error.code == ErrorCode.UNKNOWN_SAGA:
                    raise code_differs(error) from None
                if error.code == ErrorCode.KEY_CONFLICT:
                    explain = self._given.explained_conflict
                    raise await asyncio.to_thread(explain, handle.key, error) from None
                if error.code == ErrorCode.INVALID_INPUT:
                    # An outdated model may have spoilt the input, for example with its defaults.
                    await self._given.raise_when_judged(error, None)
                if not error.should_repeat or self._given.has_failed:
                    raise
                self._obstacle = str(error)
                self._withdraw()
                retry_ms = error.retry_after_ms if isinstance(error, RefusedForNowError) else 0
                await asyncio.sleep(retry_ms / 1000 or RETRY_S_MAX)
            else:
                return transaction

    def _withdraw(self) -> None:
        """Stop sending the submit, which would otherwise stay open until its transaction ends."""
        handle = self._handle
        self._handle = None
        if handle is not None and self._connection.unanswered(handle.number) is not None:
            self._connection.abandon(handle.number)

    async def _check_earlier_use(self, handle: Handle[Any], transaction: str) -> None:
        """Refuse a key that a submit or a cancel has spent, since the work would never be done."""
        will_run = handle.last_wait is not None or handle._has_no_caller  # noqa: SLF001
        if will_run or await self._connection.starts.has_no_caller(self._place, transaction):
            return
        self._obstacle = f"transaction {transaction}, which a submit began, is still undecided"
        if await handle.waiting() is not None:
            return
        outcome = await handle
        if not outcome.committed:
            raise DefiniteError(
                ErrorCode.KEY_ABORTED,
                f"key: nothing was started, because a submit or a cancel has used this key, and "
                f"its transaction {transaction} has aborted with {outcome.code}: if the work "
                "should still be done, start it with a new key, or let an operator redrive it",
                field="key",
            )


def is_only_deployed(deployment: Deployment, flow: object) -> bool:
    """Whether the deployment has a flow that this process's older code lacks."""
    is_unknown = isinstance(flow, str) and flow not in deployment.app_or_outline().saga_names
    return is_unknown and flow in deployment.current_input_shapes()


@contextmanager
def blaming_the_code(*, applies: bool = True) -> Iterator[None]:
    """Make the errors of a comparison with the deployed code indefinite: the request is fine."""
    try:
        yield
    except DefiniteError as error:
        if applies:
            raise code_differs(error) from None
        raise
