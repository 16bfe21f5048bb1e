"""Lets a request, a result or an event have any type that pydantic validates.

Inside raytx, such a value travels in a root model, its *box*, so it is stored and checked like any
other model. A root model's plain form is that of its content, and the app never sees the box.
"""

import re
from contextlib import suppress
from functools import cache
from typing import Annotated, Any, get_args, get_origin

from pydantic import BaseModel, PydanticUserError, RootModel, ValidationError


class Box[T](RootModel[T]):
    pass


def model_for(annotation: Any) -> type[BaseModel]:
    """Return a model itself, or the box of any other type.

    Raises:
        TypeError: pydantic cannot validate the annotation. The message says what was given.
    """
    if isinstance(annotation, type) and issubclass(annotation, BaseModel):
        return annotation
    annotation = type(None) if annotation is None else annotation
    is_type = callable(annotation) or get_origin(annotation) or hasattr(annotation, "__value__")
    # The models of pydantic 1 have this method, and pydantic 2 fails on their first value.
    if not is_type or hasattr(annotation, "__get_validators__"):
        raise TypeError(f"got {name_of(annotation)}")
    try:
        model = _box_of(_Exactly(annotation))
    except PydanticUserError as error:
        # Its advice for an unknown class is about a model's configuration.
        why = "" if error.code == "schema-for-unknown-type" else f": {error.message}"
        raise TypeError(f"got {name_of(annotation)}{why}") from None
    # The box may have been cached before that name was defined.
    if not (model.__pydantic_complete__ or model.model_rebuild(raise_errors=False)):
        raise TypeError(f"got {name_of(annotation)}, which refers to a name that is not defined")
    return model


def boxed(model: type[BaseModel], value: Any) -> Any:
    """Put a value into the model if that is a box, unless the value is invalid."""
    # This is faster than `issubclass`, which pydantic's metaclass overrides.
    if Box in model.__mro__:
        with suppress(ValidationError):
            return model.model_validate(value)
    return value


def unboxed(value: Any) -> Any:
    return value.root if Box in type(value).__mro__ else value


def name_of(annotation: Any) -> str:
    """Return a type as its author would write it, without modules and constraints."""
    if get_origin(annotation) is Annotated:
        return name_of(get_args(annotation)[0])
    text = annotation.__name__ if isinstance(annotation, type) else repr(annotation)
    return re.sub(r"[A-Za-z_<][\w>]*\.", "", text).replace("NoneType", "None")


class _Exactly:
    """A cache key for any annotation. Unlike `==`, it tells `int | str` from `str | int`."""

    def __init__(self, annotation: Any) -> None:
        self.annotation = annotation
        self._key = (repr(annotation), annotation)

    def __eq__(self, other: object) -> bool:
        return isinstance(other, _Exactly) and self._key == other._key

    def __hash__(self) -> int:
        return hash(self._key[0])


@cache
def _box_of(key: _Exactly) -> type[BaseModel]:
    generic: Any = Box
    return type(name_of(key.annotation), (generic[key.annotation],), {"__module__": __name__})
