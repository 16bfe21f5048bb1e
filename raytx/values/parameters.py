"""Turns a handler's arguments into the one request that raytx stores.

No argument is stored as None, one as itself, and several as a tuple. So a handler that takes a
tuple, and one that takes its members, have the same plain form and the same fingerprints. The
parameters' names are stored as a note. It hides secrets, reveals a change of their order, and tells
the argument None from a missing one.

Where a function takes a first argument and further ones, `...` stands for a missing first one.
"""

from collections.abc import Callable, Collection, Iterator, Sequence
from contextlib import suppress
from typing import Any, Final, get_origin

from pydantic import ValidationError

from raytx.values.boxes import Box, model_for, unboxed
from raytx.values.codec import Codec, codec_of, encode_request
from raytx.values.named_tuples import ARGUMENTS, has_moved
from raytx.values.notes import Notes, notes_of, with_notes
from raytx.values.plain import decode_plain, encode_plain
from raytx.values.readers import note_parameters
from raytx.values.redaction import is_secret_name

# The request of a query for which JSON gives no argument.
_EMPTY_QUERY: Final = encode_plain({})


class Parameters(Codec):
    """The codec of a handler's request.

    A handler's only parameter needs no such codec, unless it has a default or a secret name.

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
        self._stores_default = bool(defaults) and _fits(defaults[-1], types[-1])
        self.layouts = self.layouts | {ARGUMENTS: self.names}

    def decode(self, payload: bytes, *, is_new: bool = False) -> Any:
        """Also read a request that lacks optional arguments. Errors name the parameters."""
        errors = []
        for read in self._readers(payload):
            try:
                return read(payload, is_new=is_new)
            except ValidationError as error:
                errors.append(error)
        raise errors[0]

    def for_call(self, count: int) -> Parameters:
        """Return the codec for a call with this many arguments.

        A request has the defaults too, but ends before one that does not fit its annotation. The
        handler gets that default when the request is read.
        """
        if self.shorter is None or count >= len(self.names):
            return self
        shorter = self.shorter.for_call(count)
        return self if shorter is self.shorter and self._stores_default else shorter

    def arguments_in(self, request: Any) -> Sequence[Any]:
        return [request] if len(self.names) == 1 else request or ()

    def _readers(self, payload: bytes) -> Sequence[Callable[..., Any]]:
        """Return the ways in which a payload may be meant, the most likely one first."""
        given = _names_in(payload)
        whole = self._decode_whole
        shorter = self._decode_shorter
        if self.shorter is None or has_moved(given or [], self.names):
            return [whole]
        if given == [] or (payload == _EMPTY_QUERY and not self._takes_empty_map()):
            return [shorter]
        if given and len(given) > 1:
            return [shorter if len(decode_plain(payload)) < len(self.names) else whole]
        if len(self.names) > 1:
            # This is one argument, or else a list of all arguments.
            return [shorter, whole]
        # An earlier release stored no names, so its None may stand for a missing argument.
        return [whole] if given else [whole, shorter]

    def _takes_empty_map(self) -> bool:
        with suppress(ValidationError):
            self.model.model_validate({})
            return True
        return False

    def _decode_whole(self, payload: bytes, *, is_new: bool) -> Any:
        try:
            return super().decode(payload, is_new=is_new)
        except ValidationError as error:
            if issubclass(self.model, Box):
                note_parameters(error, self.names)
            raise

    def _decode_shorter(self, payload: bytes, *, is_new: bool) -> Any:
        assert self.shorter is not None
        given = self.shorter.arguments_in(unboxed(self.shorter.decode(payload, is_new=is_new)))
        request = request_of([*given, self.defaults[-1]])
        return self.model.model_construct(request) if issubclass(self.model, Box) else request


def request_of(arguments: Sequence[Any]) -> Any:
    return tuple(arguments) if len(arguments) > 1 else next(iter(arguments), None)


def packed(codec: Codec, *given: Any) -> tuple[Codec, Any]:
    """Return the request for a call of the handler that has this codec, and the request's codec.

    Raises:
        ValueError: there are too many or too few arguments. The message follows the handler's name.
    """
    arguments = [argument for argument in given if argument is not ...]
    request = request_of(arguments)
    if not isinstance(codec, Parameters) or (len(codec.names) == 1 and not codec.defaults):
        if len(arguments) <= 1 or _takes_tuple(codec):
            return codec, request
        raise ValueError(f"takes one argument, but got {len(arguments)}")
    if 0 <= len(codec.names) - len(arguments) <= len(codec.defaults):
        codec = codec.for_call(len(arguments))
        missing = len(codec.names) - len(arguments)
        return codec, request_of([*arguments, *codec.defaults[len(codec.defaults) - missing :]])
    # The caller may have packed the arguments itself.
    is_packed = isinstance(request, tuple | None) and len(request or ()) == len(codec.names)
    if len(arguments) == 1 and is_packed:
        return codec, request
    takes = f"the arguments ({', '.join(codec.names)})" if codec.names else "no arguments"
    raise ValueError(f"takes {takes}, but got {len(arguments)}")


def why_ambiguous(codec: Codec, given: Sequence[Any], options: Collection[str]) -> str:
    """Explain that an option has the name of a parameter for which a call has no argument.

    The message follows the handler's name. It is empty if no option is ambiguous.
    """
    count = sum(argument is not ... for argument in given)
    omitted = codec.names[count:] if isinstance(codec, Parameters) else ()
    if name := next((name for name in omitted if name in options), ""):
        return (
            f"has a parameter `{name}`, but the keyword `{name}=` is an option of raytx, and would "
            "not reach the handler: pass the parameter by position"
        )
    return ""


def without_default(codec: Codec, payload: bytes) -> Iterator[tuple[Codec, bytes]]:
    """Yield a request without its last argument, and its codec, if that argument is the default."""
    if isinstance(codec, Parameters) and codec.shorter is not None:
        with suppress(Exception):
            if codec.arguments_in(unboxed(codec.decode(payload)))[-1] == codec.defaults[-1]:
                others = codec.arguments_in(decode_plain(payload))[:-1]
                notes = Notes(layouts=codec.shorter.layouts)
                yield codec.shorter, with_notes(encode_plain(request_of(others)), notes)


def decode_named(payload: bytes) -> Any:
    """Like `decode_plain`, but map arguments by name where `redact` needs that to find secrets."""
    plain = decode_plain(payload)
    names = _names_in(payload) or []
    if len(names) == 1:
        return {names[0]: plain} if is_secret_name(names[0]) else plain
    has_names = names and isinstance(plain, list) and len(plain) == len(names)
    return dict(zip(names, plain, strict=True)) if has_names else plain


def _names_in(payload: bytes) -> list[str] | None:
    # Damaged notes are reported when the value is read as a model.
    with suppress(ValueError):
        return notes_of(payload).layouts.get(ARGUMENTS)
    return None


def _fits(default: Any, annotation: Any) -> bool:
    codec = codec_of(model_for(annotation))
    # The app's validators may raise anything.
    with suppress(Exception):
        codec.decode(encode_request(default, (codec,)))
        return True
    return False


def _takes_tuple(codec: Codec) -> bool:
    root = codec.model.model_fields.get("root")
    return root is not None and get_origin(root.annotation) is tuple
