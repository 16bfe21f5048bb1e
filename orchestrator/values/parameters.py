"""Turns a handler's arguments into the one request that raytx stores.

No argument is stored as None, one as itself, and several as a tuple. So a handler that takes a
tuple, and one that takes its members, have the same plain form and the same fingerprints. The
parameters' names are stored as a note, to hide secrets and to notice a change of their order.

Where a function takes a first argument and further ones, `...` stands for a missing first one.
"""

from collections.abc import Iterator, Sequence
from contextlib import suppress
from typing import Any, get_origin

from pydantic import ValidationError

from raytx.orchestrator.values.boxes import Box, model_for, unboxed
from raytx.orchestrator.values.codec import Codec
from raytx.orchestrator.values.named_tuples import ARGUMENTS, has_moved
from raytx.orchestrator.values.notes import Notes, notes_of, with_notes
from raytx.orchestrator.values.plain import decode_plain, encode_plain


class Parameters(Codec):
    """The codec of a handler's request, unless the handler has one parameter without a default.

    Args:
        names: the parameters' names.
        types: their annotations.
        defaults: the defaults of the last ones.
    """

    def __init__(self, names: Sequence[str], types: Sequence[Any], defaults: Sequence[Any]) -> None:
        request = request_of(types)
        super().__init__(model_for(tuple[request] if len(types) > 1 else request))  # type: ignore[valid-type]
        self.names = list(names)
        self.defaults = defaults
        # The codec of the same handler before it gained its last optional parameter.
        self.shorter = Parameters(names[:-1], types[:-1], defaults[:-1]) if defaults else None
        if len(names) > 1:
            self.layouts = self.layouts | {ARGUMENTS: self.names}

    def decode(self, payload: bytes, *, is_new: bool = False) -> Any:
        """Also read a request that lacks optional arguments."""
        if self.shorter is None or has_moved(given := _names_in(payload), self.names):
            return super().decode(payload, is_new=is_new)
        if given:
            is_short = len(decode_plain(payload)) < len(self.names)
            return (self._decode_shorter if is_short else super().decode)(payload, is_new=is_new)
        # Without names, this is one argument, or else a tuple that its caller has packed.
        readers = (super().decode, self._decode_shorter)
        for read in reversed(readers) if len(self.names) > 1 else readers:
            with suppress(ValidationError):
                return read(payload, is_new=is_new)
        return super().decode(payload, is_new=is_new)

    def arguments_in(self, request: Any) -> Sequence[Any]:
        return [request] if len(self.names) == 1 else request or ()

    def _decode_shorter(self, payload: bytes, *, is_new: bool) -> Any:
        assert self.shorter is not None
        given = self.shorter.arguments_in(unboxed(self.shorter.decode(payload, is_new=is_new)))
        request = request_of([*given, self.defaults[-1]])
        return self.model.model_construct(request) if issubclass(self.model, Box) else request


def request_of(arguments: Sequence[Any]) -> Any:
    return tuple(arguments) if len(arguments) > 1 else next(iter(arguments), None)


def packed(codec: Codec, *given: Any) -> Any:
    """Return the request for a call of the handler that has this codec, with all defaults.

    Raises:
        ValueError: there are too many or too few arguments. The message follows the handler's name.
    """
    arguments = [argument for argument in given if argument is not ...]
    request = request_of(arguments)
    if not isinstance(codec, Parameters):
        if len(arguments) <= 1 or _takes_tuple(codec):
            return request
        raise ValueError(f"takes one argument, but got {len(arguments)}")
    missing = len(codec.names) - len(arguments)
    if 0 <= missing <= len(codec.defaults):
        return request_of([*arguments, *codec.defaults[len(codec.defaults) - missing :]])
    # The caller may have packed the arguments itself.
    is_packed = isinstance(request, tuple | None) and len(request or ()) == len(codec.names)
    if len(arguments) == 1 and is_packed:
        return request
    takes = f"the arguments ({', '.join(codec.names)})" if codec.names else "no arguments"
    raise ValueError(f"takes {takes}, but got {len(arguments)}")


def without_default(codec: Codec, payload: bytes) -> Iterator[tuple[Codec, bytes]]:
    """Yield a request without its last argument, and its codec, if that argument is the default."""
    if isinstance(codec, Parameters) and codec.shorter is not None:
        with suppress(Exception):
            if codec.arguments_in(unboxed(codec.decode(payload)))[-1] == codec.defaults[-1]:
                others = codec.arguments_in(decode_plain(payload))[:-1]
                notes = Notes(layouts=codec.shorter.layouts)
                yield codec.shorter, with_notes(encode_plain(request_of(others)), notes)


def decode_named(payload: bytes) -> Any:
    """Like `decode_plain`, but map several arguments by name, so that `redact` finds secrets."""
    plain = decode_plain(payload)
    names = _names_in(payload)
    has_names = names and isinstance(plain, list) and len(plain) == len(names)
    return dict(zip(names, plain, strict=True)) if has_names else plain


def _names_in(payload: bytes) -> list[str]:
    # Damaged notes are reported when the value is read as a model.
    with suppress(ValueError):
        return notes_of(payload).layouts.get(ARGUMENTS, [])
    return []


def _takes_tuple(codec: Codec) -> bool:
    root = codec.model.model_fields.get("root")
    return root is not None and get_origin(root.annotation) is tuple
