"""The kinds of event that a flow can wait for, and the encoding of their bodies."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass, field
from functools import partial
from typing import Any

from pydantic import BaseModel, ValidationError
from typing_extensions import TypeForm

from raytx.app_code.user_code import fresh_context
from raytx.definitions.definition import NAME
from raytx.errors import DefiniteError, ErrorCode, invalid_input
from raytx.limits import EVENT_BYTES_MAX, ITEM_CHARS_MAX, clipped, has_control_characters
from raytx.values.boxes import model_for, unboxed
from raytx.values.codec import codec_of
from raytx.values.generics import with_type_arguments
from raytx.values.readers import encoded_reader, misfit
from raytx.values.schemas import why_unreadable


@dataclass(frozen=True, slots=True)
class Event[BodyT]:
    """A kind of message that a flow can wait for, such as an approval or a provider's webhook.

    Args:
        name: lower-case letters, digits and _.
        model: the type of its body: a pydantic model, or any other type that pydantic validates,
            such as `bool`, `list[str]` or `None`.

    Raises:
        DefiniteError: E_SAGA_DEFINITION.
    """

    name: str
    model: TypeForm[BodyT]
    # The model itself, or the box of another type.
    body_model: type[BaseModel] = field(init=False, repr=False, compare=False)

    def __post_init__(self) -> None:
        if not isinstance(self.name, str) or not NAME.fullmatch(self.name):
            problem = (
                "`name` must be 1 to 64 lower-case letters, digits and _, beginning with a letter"
            )
        else:
            problem = self._find_model()
        if problem:
            raise DefiniteError(ErrorCode.SAGA_DEFINITION, f"event {self.name!r}: {problem}")

    # This parameter makes `BodyT` invariant. Otherwise a type checker lets `signal` send any body.
    def encode(self, body: BodyT | dict[str, Any] | None) -> bytes:
        """Validate a body, given as the model or as plain data, and encode it.

        Raises:
            DefiniteError: E_INVALID_INPUT, naming the field; E_TOO_LARGE.
        """
        return self._encoded(encoded_reader(self.body_model), body)

    def read(self, payload: bytes) -> BodyT:
        """Decode a body that `encode` has accepted."""
        body: BodyT = unboxed(codec_of(self.body_model).decode(payload))
        return body

    def _find_model(self) -> str:
        """Set `body_model`, or return what is wrong with the type."""
        try:
            object.__setattr__(self, "body_model", model_for(self.model))
        except TypeError as error:
            return f"`model` must be a type such as bool, list[str] or a pydantic model; {error}"
        return why_unreadable(self.body_model, "its body cannot be stored and read back: ")

    def _encoded(self, validate: Callable[[Any], BaseModel], given: Any) -> bytes:
        run = fresh_context().run
        try:
            given = run(with_type_arguments, self.body_model, given)
            payload, _ = run(
                codec_of(self.body_model).encode, run(validate, given), sorts_numbers=True
            )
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
class ReceivedEvent[BodyT]:
    """An event that `Tx.receive` has taken.

    Attributes:
        event: the event's name.
        item: the item with which the event was sent.
        body: the event's body.
    """

    event: str
    item: str
    body: BodyT


def encode_again(event: Event[Any], payload: bytes) -> bytes:
    """Like `Event.encode`, but for a body that the sender has already encoded."""
    validate = partial(codec_of(event.body_model).decode, is_new=True)
    return event._encoded(validate, payload)  # noqa: SLF001 - a class of this module


def check_item(item: object) -> str:
    """Return an error message if the value is not a valid event item, or "" if it is."""
    if isinstance(item, str) and len(item) <= ITEM_CHARS_MAX and not has_control_characters(item):
        return ""
    return (
        f"item must be text of at most {ITEM_CHARS_MAX} characters, without control characters; "
        f"got {clipped(repr(item), 80)}"
    )
