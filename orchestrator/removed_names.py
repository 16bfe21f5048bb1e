"""Errors that tell a program which name to write instead of one that raytx no longer has.

Type checkers and signatures know only the present names.
"""

from collections.abc import Callable
from functools import partial, wraps
from typing import Any, NoReturn, cast


def removal(old: str, new: str) -> str:
    return f"raytx no longer has `{old}`: write `{new}`"


def removed[T: Callable[..., Any]](**replacements: str) -> Callable[[T], T]:
    """Refuse former keywords of a function, or former keywords and attributes of a class."""

    def decorate(target: Any) -> Any:
        if not isinstance(target, type):
            return _refusing_keywords(target, replacements)
        for old, new in replacements.items():
            setattr(target, old, property(partial(_refuse_attribute, old, new)))
        if "__init__" in vars(target):
            cast("Any", target).__init__ = decorate(vars(target)["__init__"])
        return target

    return decorate


def _refusing_keywords(function: Callable[..., Any], replacements: dict[str, str]) -> Any:
    @wraps(function)
    def checked(*arguments: Any, **keywords: Any) -> Any:
        for old, new in replacements.items():
            if old in keywords:
                raise TypeError(f"{function.__qualname__}(): {removal(f'{old}=', f'{new}=')}")
        return function(*arguments, **keywords)

    return checked


def _refuse_attribute(old: str, new: str, owner: object) -> NoReturn:
    raise AttributeError(removal(f"{type(owner).__name__}.{old}", f".{new}"))
