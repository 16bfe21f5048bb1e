"""Has the deployment validate the inputs of a client that does not have the app."""

import asyncio
import itertools
from collections import defaultdict
from collections.abc import Callable
from typing import Any, Final

import msgspec
from msgspec.structs import replace
from pydantic import BaseModel

from raytx.app_code.user_code import fresh_context
from raytx.client.arguments import as_python, check_size
from raytx.client.follow import Request
from raytx.definitions.definition import INPUT_BYTES_MAX
from raytx.deploy.connection.attachment import CANNOT_VALIDATE
from raytx.errors import (
    DefiniteError,
    ErrorCode,
    IndefiniteError,
    RaytxError,
    invalid_input,
    unreachable_error,
)
from raytx.limits import NESTING_MAX
from raytx.rpc.bundling import BUNDLE_BYTES_MAX, BUNDLE_MAX, RECONNECT_S_MAX, count_that_fits
from raytx.rpc.transport import ActorPort
from raytx.values.class_names import stored_name
from raytx.values.codec import encode_data, field_name, parts_of
from raytx.values.plain import direct_parts
from raytx.wire.messages import SubmitRequest
from raytx.wire.raw_inputs import RawInput, ValidatedInput

# Unvalidated data also carries its types, so it may be larger than the input that it becomes.
RAW_BYTES_MAX: Final = 4 * INPUT_BYTES_MAX
# How often a shard may be lost while it validates one input. That input may be the cause.
LOSSES_MAX: Final = 4
# A shard that is silent for this long may be frozen, so the next one is asked too. No third is,
# because the cause may be a slow validator.
SECOND_SHARD_S: Final = 1.0

_ANSWERS = msgspec.msgpack.Decoder(list[ValidatedInput])


class UncheckedInput:
    """An input that the deployment validates once, however often the client submits it.

    Raises:
        DefiniteError: E_INVALID_INPUT if the data cannot be sent; E_TOO_LARGE.
    """

    def __init__(self, flow: str, data: Any) -> None:
        data = as_python(data)
        self.raw = RawInput(flow, _encoded(flow, data), _given_fields(data))
        self.answer: ValidatedInput | None = None
        self.losses = 0

    @property
    def error(self) -> RaytxError | None:
        answer = self.answer
        if answer is None or not answer.code:
            return None
        if answer.code == ErrorCode.UNREACHABLE:
            return unreachable_error(answer.message)
        return DefiniteError(answer.code, answer.message, field=answer.field)

    def note_loss(self) -> None:
        self.losses += 1
        if self.losses >= LOSSES_MAX:
            why = (
                f"{self.raw.flow}: nothing was submitted, because a shard was lost each time that "
                "it validated this input: look for a validator that crashes or hangs"
            )
            self.answer = ValidatedInput(b"", ErrorCode.UNREACHABLE, why)


class ValidationQueue:
    """Holds back each submit until its input is validated, and all later requests with it.

    A lookup, a cancel or an event thus never overtakes its submit. `expect` may be called from any
    thread, and the other methods only on the event loop.

    Args:
        loop: the connection's event loop.
        port: returns the port of the shard whose turn it is. Any shard can validate any input.
        release: takes the requests that may be sent now, in their order.
        refuse: fails the request with this number.
        is_offered: whether the running deployment validates inputs, which a rollback can change.
    """

    def __init__(
        self,
        loop: asyncio.AbstractEventLoop,
        port: Callable[[int], ActorPort],
        release: Callable[[list[Request]], None],
        refuse: Callable[[int, RaytxError], None],
        is_offered: Callable[[], bool],
    ) -> None:
        self._loop = loop
        self._port = port
        self._release = release
        self._refuse = refuse
        self._is_offered = is_offered
        self._inputs: dict[int, UncheckedInput] = {}
        self._held: dict[int, Request] = {}
        self._waiters: dict[int, asyncio.Event] = {}
        self._turn = 0
        self._task: asyncio.Task[None] | None = None

    def __bool__(self) -> bool:
        return bool(self._inputs or self._held)

    def expect(self, number: int, unchecked: UncheckedInput) -> None:
        """Note the input of a submit that `add` is about to get."""
        self._inputs[number] = unchecked

    def add(self, requests: list[Request]) -> None:
        self._held.update((request.number, request) for request in requests)
        if self._task is None:
            self._task = self._loop.create_task(self._run())
            self._task.add_done_callback(_raise_failure)

    async def passed(self, number: int) -> None:
        """Wait until a submit has its encoded input, or has been refused or abandoned."""
        if number in self._inputs:
            await self._waiters.setdefault(number, asyncio.Event()).wait()

    def forget(self, number: int) -> None:
        self._inputs.pop(number, None)
        self._held.pop(number, None)
        if (waiter := self._waiters.pop(number, None)) is not None:
            waiter.set()

    async def _run(self) -> None:
        while self._held:
            if batch := self._next_batch():
                await self._validate(batch)
            self._release_validated()
        self._task = None

    def _next_batch(self) -> list[UncheckedInput]:
        inputs = (self._inputs.get(number) for number in self._held)
        unanswered = (one for one in inputs if one is not None and one.answer is None)
        batch = list(itertools.islice(unanswered, BUNDLE_MAX))
        if batch and batch[0].losses > 1:
            # One loss is usually a restart. After two, find the input that is to blame.
            return batch[:1]
        return batch[: count_that_fits(batch, lambda one: len(one.raw.data), BUNDLE_BYTES_MAX)]

    async def _validate(self, batch: list[UncheckedInput]) -> None:
        if not self._is_offered():
            for unchecked in batch:
                unchecked.answer = ValidatedInput(b"", ErrorCode.UNREACHABLE, CANNOT_VALIDATE)
            return
        if answer := await self._ask(batch):
            for unchecked, validated in zip(batch, _ANSWERS.decode(answer), strict=True):
                unchecked.answer = validated
            self._turn += 1
            return
        if answer is None:
            for unchecked in batch:
                unchecked.note_loss()
        await self._find_ready_shard()

    async def _find_ready_shard(self) -> None:
        """Ask without inputs, so that a long outage does not count against any of them."""
        while self._is_offered():
            await asyncio.sleep(RECONNECT_S_MAX)
            self._turn += 1
            if await self._ask([]):
                return

    async def _ask(self, batch: list[UncheckedInput]) -> bytes | None:
        """Return the answer, which is empty if the shard is starting, or None if it is lost."""
        payload = msgspec.msgpack.encode([one.raw for one in batch])
        first = self._port(self._turn)
        second = self._port(self._turn + 1)
        calls = [asyncio.ensure_future(_answer_of(first, payload))]
        try:
            answered, _ = await asyncio.wait(calls, timeout=SECOND_SHARD_S)
            if not answered and second is not first:
                calls.append(asyncio.ensure_future(_answer_of(second, payload)))
            for finished in asyncio.as_completed(calls):
                if answer := await finished:
                    return answer
            return calls[0].result()
        finally:
            for call in calls:
                call.cancel()

    def _release_validated(self) -> None:
        ready: list[Request] = []
        for number in list(itertools.takewhile(self._is_answered, self._held)):
            request = self._held.pop(number, None)
            unchecked = self._inputs.get(number)
            self.forget(number)
            if request is None:
                continue
            if unchecked is None:
                ready.append(request)
            elif error := unchecked.error:
                self._refuse(number, error)
            else:
                assert isinstance(request, SubmitRequest)
                assert unchecked.answer is not None
                ready.append(replace(request, input=unchecked.answer.payload))
        self._release(ready)

    def _is_answered(self, number: int) -> bool:
        unchecked = self._inputs.get(number)
        return unchecked is None or unchecked.answer is not None


async def _answer_of(port: ActorPort, payload: bytes) -> bytes | None:
    try:
        return await port.call(payload)
    except IndefiniteError:
        return None


def _raise_failure(task: asyncio.Task[None]) -> None:
    """Pass a bug to the event loop's exception handler, which fails the client's requests."""
    if not task.cancelled():
        task.result()


def _encoded(flow: str, data: Any) -> bytes:
    try:
        payload = fresh_context().run(encode_data, data)
    except ValueError as error:
        field = _unsendable_field(data)
        where = f"{flow}: {field}" if field else flow
        raise invalid_input(f"{where}: {error}", field) from None
    check_size(flow, len(payload), RAW_BYTES_MAX)
    return payload


def _unsendable_field(data: Any) -> str:
    """Return the path of the innermost part that cannot be encoded."""
    path: list[Any] = []
    # The data may contain itself.
    while len(path) < NESTING_MAX:
        found = next((item for item in direct_parts(data) if not _is_sendable(item[1])), None)
        if found is None:
            return field_name(path)
        name, data = found
        path.append(name)
    return ""


def _is_sendable(data: Any) -> bool:
    try:
        fresh_context().run(encode_data, data)
    except ValueError:
        return False
    return True


def _given_fields(data: Any) -> list[tuple[str, str, list[str]]]:
    given: defaultdict[type, set[str]] = defaultdict(set)
    for _, part in parts_of(data):
        if isinstance(part, BaseModel):
            given[type(part)] |= part.model_fields_set
    return [
        (stored_name(model.__module__), model.__qualname__, sorted(fields))
        for model, fields in given.items()
    ]
