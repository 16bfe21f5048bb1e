"""Lets `Page(items=...)` stand for a declared `Page[Line]`, as it does for a type checker.

At run time these are two classes. pydantic converts between them only inside another type, such as
a list or a union.
"""

from typing import Any

from pydantic import BaseModel


def has_type_arguments(model: type[BaseModel]) -> bool:
    return _generic_of(model) is not model


def with_type_arguments(model: type[BaseModel], value: Any) -> Any:
    """Convert a value of the same generic model to `model`, and return any other value unchanged.

    Raises:
        ValidationError: the value's content does not fit the type arguments.
    """
    if not isinstance(value, BaseModel) or isinstance(value, model):
        return value
    kind = type(value)
    if _generic_of(kind) is not _generic_of(model) or not has_type_arguments(model):
        return value
    converted = model.model_validate(value, by_name=True)
    # A second validation may change a value, so fields without a type argument keep their own.
    for name, field in model.model_fields.items():
        if field.annotation == kind.model_fields[name].annotation:
            vars(converted)[name] = getattr(value, name)
    return converted


def _generic_of(model: type[BaseModel]) -> type[BaseModel]:
    return model.__pydantic_generic_metadata__["origin"] or model
