"""Reads the signatures and annotations of an app's functions."""

import inspect
import re
import sys
import types
import typing
from annotationlib import Format, get_annotations
from collections.abc import Callable
from typing import Any

import typing_extensions

# An app may have made its alias with either class.
_ALIASES = typing.TypeAliasType, typing_extensions.TypeAliasType
# Python puts such a reference in the place of an undefined name. Unlike a quoted name, it has an
# owner.
_UNDEFINED = re.compile(r"ForwardRef\(('[^']*'|\"[^\"]*\")[^()]*owner=")


def signature_of(function: Callable[..., Any], *, follow_wrapped: bool = True) -> inspect.Signature:
    """Like `inspect.signature`, but without its error for an undefined annotation."""
    return inspect.signature(
        function, follow_wrapped=follow_wrapped, annotation_format=Format.FORWARDREF
    )


def annotations_of(function: Callable[..., Any]) -> dict[str, Any]:
    """Return a function's annotations, with a `ForwardRef` for each undefined name."""
    return get_annotations(function, format=Format.FORWARDREF)


def type_of(function: Callable[..., Any], name: str, *, include_extras: bool = False) -> Any:
    """Resolve the annotation of one parameter, or of "return"; None if there is no annotation.

    Raises:
        NameError: this annotation has an undefined name. The function's other annotations may.
    """
    given = annotations_of(function)
    if name not in given:
        return None
    holder = types.SimpleNamespace(
        __annotations__={name: given[name]}, __type_params__=function.__type_params__
    )
    names = getattr(inspect.unwrap(function), "__globals__", {})
    exact = typing.get_type_hints(holder, names, include_extras=True)[name]
    # `typing` overlooks an undefined name in a constraint or a `Literal`, and pydantic would
    # ignore that constraint.
    if undefined := _UNDEFINED.search(repr(exact)):
        raise NameError(f"{undefined[1]} is not defined")
    found = exact if include_extras else typing.get_type_hints(holder, names)[name]
    return without_aliases(found, include_extras=include_extras)


def resolved(annotation: Any, names: dict[str, Any], *, include_extras: bool = False) -> Any:
    """Evaluate a string annotation; raises NameError for an undefined name."""
    holder = types.SimpleNamespace(__annotations__={"it": annotation})
    return typing.get_type_hints(holder, names, include_extras=include_extras)["it"]


def without_aliases(annotation: Any, *, include_extras: bool = False) -> Any:
    """Replace an alias from a `type` statement by its value, also in the members of a union."""
    if is_union(annotation):
        members = tuple(
            without_aliases(argument, include_extras=include_extras)
            for argument in typing.get_args(annotation)
        )
        return typing.Union[members]  # noqa: UP007 - the members are in a tuple
    alias: Any = typing.get_origin(annotation) or annotation
    if not isinstance(alias, _ALIASES):
        return annotation
    alias = typing.cast("Any", alias)
    module = sys.modules.get(alias.__module__)
    value = resolved(alias.__value__, vars(module) if module else {}, include_extras=include_extras)
    arguments = dict(zip(alias.__type_params__, typing.get_args(annotation), strict=False))
    return without_aliases(_substituted(value, arguments), include_extras=include_extras)


def is_union(annotation: Any) -> bool:
    return isinstance(annotation, types.UnionType)


def _substituted(value: Any, arguments: dict[Any, Any]) -> Any:
    """Substitute types for type variables, which `typing` leaves in place in a generic model."""
    if not arguments or isinstance(value, typing.TypeVar):
        return arguments.get(value, value) if arguments else value
    if is_union(value):
        members = tuple(_substituted(argument, arguments) for argument in typing.get_args(value))
        return typing.Union[members]  # noqa: UP007 - the members are in a tuple
    generic = getattr(value, "__pydantic_generic_metadata__", {})
    parameters = generic.get("parameters") or getattr(value, "__parameters__", ())
    return (
        value[tuple(arguments.get(parameter, parameter) for parameter in parameters)]
        if parameters
        else value
    )
