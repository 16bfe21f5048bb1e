"""Decides whether the input of a failed start is to blame, or the code of this program.

A queue's consumer discards a message after a `DefiniteError`. Its copy of the app may be outdated,
in a schema or in any code that a validator calls, so only the deployment can call an input invalid.
"""

import asyncio
from collections.abc import Callable
from contextlib import closing, suppress
from typing import Any, Final, NoReturn

import msgspec

from raytx.app_code.user_code import describe_failure, fresh_context
from raytx.client.arguments import encoded_data
from raytx.client.follow import RETRY_S_MAX
from raytx.client.validation import UncheckedInput
from raytx.definitions.definition import INPUT_BYTES_MAX, Definition
from raytx.deploy.connection.attachment import Deployment
from raytx.errors import (
    PASSING_ERRORS,
    DefiniteError,
    ErrorCode,
    IndefiniteError,
    RaytxError,
    invalid_input,
    unreachable_error,
)
from raytx.orchestrator.transaction_log.reader import LogReader
from raytx.patience import stretched
from raytx.rpc.transport import shard_actor
from raytx.storage.sqlite.forks import FORK_GATE
from raytx.storage.tables import StoreError
from raytx.values.added_fields import differing_defaults
from raytx.values.codec import codec_of
from raytx.values.notes import notes_of
from raytx.values.plain import decode_plain

ASK_S_MAX: Final = 2.0


class StartInput:
    """The input of one start. `encode` validates it with this program's code."""

    # Such a start is submitted only once its input has been encoded.
    has_failed: Final = False

    def __init__(
        self, deployment: Deployment, flow: Definition, data: Any, encode: Callable[[Any], bytes]
    ) -> None:
        self.name = str.__str__(flow.name)
        self._deployment = deployment
        self._flow = flow
        self._data = data
        self._encode = encode
        self._payload = b""
        # The input as plain data, once the deployment must be asked about it.
        self._question = b""

    def encoded(self) -> bytes:
        """Encode the input, and raise only raytx's errors, whatever a validator raises."""
        try:
            self._payload = self._encode(self._data)
        except PASSING_ERRORS as error:
            why = f"{self.name}: validation raised {describe_failure(error)}"
            raise unreachable_error(f"{why}: try again") from error
        except DefiniteError, KeyboardInterrupt:
            raise
        except BaseException as error:
            # A signal's handler may have raised SystemExit, which would not happen a second time.
            if not isinstance(error, Exception) and self._is_valid_here(self._data):
                raise
            why = f"{self.name}: validation raised {describe_failure(error)}"
            raise invalid_input(why) from error
        return self._payload

    def raise_if_judged(self, error: DefiniteError) -> None:
        """Raise the error to report for a refused input, unless the deployment does not answer."""
        if not self._is_disputable():
            raise error
        if self._deployment.input_shapes is not None:
            self._raise_verdict(error)

    async def raise_when_judged(self, error: RaytxError, timeout_s: float | None) -> NoReturn:
        if not self._is_disputable():
            raise error
        with suppress(TimeoutError):
            async with asyncio.timeout(timeout_s):
                while True:
                    await asyncio.to_thread(self._raise_verdict, error)
                    await asyncio.sleep(RETRY_S_MAX)
        raise unreachable_error(
            f"the deployment did not confirm within {timeout_s:g} s that the input is invalid "
            f"({error.message}): try again"
        )

    def explained_conflict(self, key: str, error: RaytxError) -> RaytxError:
        """Name the fields whose default factories have caused an E_KEY_CONFLICT, if any did."""
        stored = _stored_input(self._deployment, self.name, key)
        if stored is None:
            return error
        codec = codec_of(self._flow.input)
        names = fresh_context().run(differing_defaults, codec, self._payload, stored)
        return _conflict_of_defaults(error, names)

    def _is_disputable(self) -> bool:
        """Return whether the deployment can be asked about the input; prepare that question."""
        if not self._question:
            with suppress(Exception):
                plain = encoded_data(self.name, self._data, INPUT_BYTES_MAX)
                # The plain form may lack the flaw, such as an object of the wrong class.
                if self._payload or not self._is_valid_here(decode_plain(plain)):
                    self._question = msgspec.msgpack.encode((self.name, plain))
        return bool(self._question)

    def _is_valid_here(self, data: Any) -> bool:
        try:
            self._encode(data)
        except KeyboardInterrupt:
            raise
        except BaseException:  # noqa: BLE001 - a user's validator may raise anything
            return False
        return True

    def _raise_verdict(self, error: RaytxError) -> None:
        call = shard_actor(0), "check_input", self._question
        try:
            (answer,) = self._deployment.ask([call], stretched(ASK_S_MAX))
        except StoreError, RaytxError:
            return
        if answer and msgspec.msgpack.decode(answer):
            raise code_differs(error) from None
        if answer:
            raise error


class UncheckedStartInput:
    """The input of one start by a client without the app. Only the deployment judges it."""

    def __init__(self, deployment: Deployment, unchecked: UncheckedInput) -> None:
        self.name = unchecked.raw.flow
        self._deployment = deployment
        self._unchecked = unchecked

    @property
    def has_failed(self) -> bool:
        """Whether validation has ended with an error, which every further submit would get."""
        return self._unchecked.error is not None

    async def raise_when_judged(self, error: RaytxError, _timeout_s: float | None) -> NoReturn:
        """An input that was valid at first has been refused by code that was deployed since."""
        answer = self._unchecked.answer
        assert answer is not None
        raise code_differs(error) if answer.code_differs or not answer.code else error

    def explained_conflict(self, key: str, error: RaytxError) -> RaytxError:
        """Like `StartInput.explained_conflict`, for the fields that the caller has left out."""
        answer = self._unchecked.answer
        stored = _stored_input(self._deployment, self.name, key)
        if stored is None or answer is None:
            return error
        new = decode_plain(answer.payload)
        old = decode_plain(stored)
        if not (isinstance(new, dict) and isinstance(old, dict)):
            return error
        names = [name for name in new if name in old and new[name] != old[name]]
        unset = _unset_fields(answer.payload) & _unset_fields(stored)
        return _conflict_of_defaults(error, names if unset.issuperset(names) else [])


def code_differs(error: RaytxError) -> IndefiniteError:
    return unreachable_error(
        f"try again when this program and the deployment run the same code ({error.message})"
    )


def _stored_input(deployment: Deployment, flow: str, key: str) -> bytes | None:
    """Return the input of the key's transaction, if it has this flow and the log can be read."""
    try:
        with FORK_GATE, closing(LogReader(deployment.place.read_log())) as log:
            stored = log.by_key(key)
    except StoreError, RaytxError:
        return None
    return stored.begun.input if stored is not None and stored.begun.flow == flow else None


def _unset_fields(payload: bytes) -> set[str]:
    unset, _ = notes_of(payload).fields_set.get(None, ((), ()))
    return set(unset)


def _conflict_of_defaults(error: RaytxError, names: list[str]) -> RaytxError:
    if not names:
        return error
    return DefiniteError(
        ErrorCode.KEY_CONFLICT,
        f"{error.message}. The inputs differ only in {', '.join(map(repr, names))}, whose "
        "default_factory gives each delivery a new value. The work has been started, so do not "
        "repeat it with a new key. Put the value into the message, or compute it in the flow",
        field=names[0],
    )
