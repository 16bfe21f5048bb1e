"""Refuses a pin under which a subflow's `do` could commit, and never be undone."""

from pydantic import BaseModel

from raytx.orchestrator.application.app import App
from raytx.orchestrator.definitions.flow import Flow, undo_of
from raytx.orchestrator.errors import invalid_input


def check_pin(app: App, name: str, version: int) -> None:
    """A pin on `undo` needs no check, because a shard passes over a version that cannot run."""
    undo = undo_of(app.by_service.get(name))
    do = next((one for one in app.flows if (one.name, one.version) == (name, version)), None)
    if undo is None or not isinstance(do, Flow):
        return
    lacking = [_lacking(do.value_type, one.input) for one in app.flows if one.name == undo.name]
    if all(lacking):
        raise invalid_input(
            f"version: nothing could undo version {version} of {name}, whose value lacks the field "
            f"{lacking[-1]!r}: first deploy a version of {undo.name} that does not require it",
            "version",
        )


def _lacking(value: object, model: type[BaseModel]) -> str:
    """Name a field that the model is certain to miss in such a value, or return ""."""
    validators = model.__pydantic_decorators__.model_validators.values()
    may_fill_in = any(validator.info.mode != "after" for validator in validators)
    if may_fill_in or not (isinstance(value, type) and issubclass(value, BaseModel)):
        return ""
    fields = model.model_fields.items()
    required = (name for name, one in fields if one.is_required() and not one.validation_alias)
    return next((name for name in required if name not in value.model_fields), "")
