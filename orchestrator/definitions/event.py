"""The kinds of event that a flow can wait for, and the encoding of their bodies."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from functools import partial
from typing import Any, Generic, TypeVar

from pydantic import BaseModel, ValidationError

from raytx.orchestrator.app_code.user_code import fresh_context
from raytx.orchestrator.definitions.saga import NAME
from raytx.orchestrator.errors import DefiniteError, ErrorCode, invalid_input
from raytx.orchestrator.limits import (
    EVENT_BYTES_MAX,
    ITEM_CHARS_MAX,
    clipped,
    has_control_characters,
)
from raytx.orchestrator.values.codec import codec_of
from raytx.orchestrator.values.readers import encoded_reader, misfit
from raytx.orchestrator.values.schemas import why_unreadable

BodyT = TypeVar("BodyT", bound=BaseModel)
BodyT_co = TypeVar("BodyT_co", bound=BaseModel, covariant=True)


@dataclass(frozen=True, slots=True)
class Event(Generic[BodyT]):
    """A kind of message that a flow can wait for, such as an approval or a provider's webhook.

    Args:
        name: lower-case letters, digits and _.
        model: pydantic model of its body.

    Raises:
        DefiniteError: E_SAGA_DEFINITION.
    """

    name: str
    model: type[BodyT]

    def __post_init__(self) -> None:
        if not isinstance(self.name, str) or not NAME.fullmatch(self.name):
            problem = (
                "`name` must be 1 to 64 lower-case letters, digits and _, beginning with a letter"
            )
        elif not isinstance(self.model, type) or not issubclass(self.model, BaseModel):
            problem = (
                f"`model` must be a pydantic model, `class ...(BaseModel)`; got {self.model!r}"
            )
        else:
            problem = why_unreadable(self.model, "its body cannot be stored and read back: ")
        if problem:
            raise DefiniteError(ErrorCode.SAGA_DEFINITION, f"event {self.name!r}: {problem}")

    def encode(self, body: Any) -> bytes:
        """Validate a body, given as the model or as plain data, and encode it.

        Raises:
            DefiniteError: E_INVALID_INPUT, naming the field; E_TOO_LARGE.
        """
        return self._encoded(encoded_reader(self.model), body)

    def read(self, payload: bytes) -> BodyT:
        """Decode a body that `encode` has accepted."""
        body: BodyT = codec_of(self.model).decode(payload)
        return body

    def _encoded(self, validate: Callable[[Any], BaseModel], given: Any) -> bytes:
        run = fresh_context().run
        try:
            payload, _ = run(codec_of(self.model).encode, run(validate, given), sorts_numbers=True)
        except ValidationError as error:
            raise misfit(f"event {self.name}", error) from None
        except Exception as error:  # noqa: BLE001 - a user's validator may raise anything
            raise invalid_input(f"event {self.name}: {clipped(str(error))}") from None
        if len(payload) > EVENT_BYTES_MAX:
            raise DefiniteError(
                ErrorCode.TOO_LARGE,
                f"event {self.name}: the body has {len(payload)} bytes, but the limit is "
                f"{EVENT_BYTES_MAX}: send a reference to the data instead",
            )
        return payload


@dataclass(frozen=True, slots=True)
class ReceivedEvent(Generic[BodyT_co]):
    """An event that `Tx.receive` has taken.

    Attributes:
        event: the event's name.
        item: the item with which the event was sent.
        body: the event's body.
    """

    event: str
    item: str
    body: BodyT_co


def encode_again(event: Event[Any], payload: bytes) -> bytes:
    """Like `Event.encode`, but for a body that the sender has already encoded."""
    validate = partial(codec_of(event.model).decode, is_new=True)
    return event._encoded(validate, payload)  # noqa: SLF001 - a class of this module


def check_item(item: object) -> str:
    """Return an error message if the value is not a valid event item, or "" if it is."""
    if isinstance(item, str) and len(item) <= ITEM_CHARS_MAX and not has_control_characters(item):
        return ""
    return (
        f"item must be text of at most {ITEM_CHARS_MAX} characters, without control characters; "
        f"got {clipped(repr(item), 80)}"
    )
