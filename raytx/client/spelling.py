"""Finds misspelt members in hand-written JSON for inputs, events and query requests.

By default, pydantic ignores unknown members, so a misspelt optional field would silently keep its
default. Unknown members that resemble no field are still ignored, because a provider's webhook has
many such members. Only the commands, the HTTP API and the console make this check; `Client.signal`,
for example, leaves unknown fields to the event's model.
"""

import difflib
from collections.abc import Collection, Iterable, Iterator, Sequence
from dataclasses import is_dataclass
from functools import cache
from itertools import islice
from types import UnionType
from typing import Any, NamedTuple, Union, get_args, get_origin

from pydantic import BaseModel, RootModel, ValidationError
from pydantic.fields import FieldInfo

from raytx.app_code.user_code import fresh_context
from raytx.errors import invalid_input
from raytx.values.boxes import Box
from raytx.values.codec import encoded_reader, field_name
from raytx.values.comparison import fields_of
from raytx.values.schemas import nodes, schema_of

# A name counts as a misspelling of another name if their `difflib` ratio is at least this high.
_SIMILAR = 0.8
# How many members of an object are searched for a misspelt name.
_COMPARED_MAX = 1_000

Location = Sequence[int | str]
# For each dataclass and TypedDict in a plain type, the spellings of each of its fields.
Records = Sequence[dict[str, list[str]]]


class Typo(NamedTuple):
    """A mistake in hand-written JSON: the member as it was written, and how to correct it."""

    field: str
    text: str


def check_names(what: str, model: type[BaseModel], data: dict[str, Any]) -> None:
    """Refuse a misspelt top-level member, even if the model ignores unknown members."""
    if model.model_config.get("extra") != "allow":
        for name, meant in near_misses(model, data, [n for n in _names(model) if n not in data]):
            typo = correction([], name, meant)
            raise invalid_input(f"{what}: {typo.text}", typo.field)


def typo_in_event(model: type[BaseModel], body: Any) -> Typo | None:
    """Find a misspelt member at any depth.

    An event cannot be corrected once it is sent, so every unknown name that resembles a field
    counts as misspelt.
    """
    try:
        value = fresh_context().run(encoded_reader(model), body)
    except ValidationError as error:
        return hint(error, body)
    except Exception:  # noqa: BLE001 - from the app's validators; `Event.encode` reports it
        return None
    return next(_dropped(value, body, [], _records(model)), None)


def near_misses(
    model: type[BaseModel], data: Iterable[str], among: Collection[str], ratio: float = 0.0
) -> Iterator[tuple[str, str]]:
    """Yield each member that the model lacks, with the name that was probably meant."""
    for name in islice((name for name in data if name not in _names(model)), _COMPARED_MAX):
        if meant := _near(name, among, ratio or _ratio_needed(model)):
            yield name, meant


def correction(path: Location, name: str, meant: str) -> Typo:
    member = field_name([*path, name])
    return Typo(member, f'unknown member "{member}": write {field_name([*path, meant])}')


def hint(error: ValidationError, data: dict[str, Any]) -> Typo | None:
    """Suggest a fix for a misspelt required member, or for a whole number written as 2.0."""
    for problem in error.errors(include_url=False, include_input=False):
        *path, name = problem["loc"] or ("",)
        beside = _at(data, path)
        value = _at(data, [*path, name])
        member = field_name(problem["loc"])
        if problem["type"] == "int_type" and isinstance(value, float) and value.is_integer():
            advice = f"expected a whole number, write {int(value)} instead of {value}"
            return Typo(member, f"{member}: {advice}")
        if (
            problem["type"] == "missing"
            and isinstance(beside, dict)
            and (near := _near(str(name), islice(beside, _COMPARED_MAX), _SIMILAR))
        ):
            return correction(path, near, str(name))
    return None


def _at(value: Any, path: list[int | str]) -> Any:
    for part in path:
        try:
            value = value[part]
        except KeyError, IndexError, TypeError:
            return None
    return value


def _dropped(value: Any, given: Any, path: Location, records: Records) -> Iterator[Typo]:
    """Describe the misspelt members that validation has dropped from a JSON value."""
    if isinstance(value, RootModel):
        yield from _dropped(value.root, given, path, records)
    elif isinstance(value, BaseModel) and isinstance(given, dict):
        yield from _dropped_by_model(value, given, path, records)
    elif records and is_dataclass(value):
        yield from _dropped(fields_of(value), given, path, records)
    elif isinstance(value, dict) and isinstance(given, dict):
        yield from _dropped_by_record(value, given, path, records)
        for key, item in value.items():
            yield from _dropped(item, given.get(str(key)), [*path, str(key)], records)
    elif isinstance(value, list | tuple) and isinstance(given, list):
        for index, (item, member) in enumerate(zip(value, given, strict=False)):
            yield from _dropped(item, member, [*path, index], records)


def _dropped_by_model(
    value: BaseModel, given: dict[str, Any], path: Location, records: Records
) -> Iterator[Typo]:
    model = type(value)
    unset = []
    for name, field in model.model_fields.items():
        spellings = spellings_of(name, field)
        if written := next((spelling for spelling in spellings if spelling in given), None):
            yield from _dropped(getattr(value, name), given[written], [*path, written], records)
        elif name not in value.model_fields_set:
            unset.append(spellings[0])
    if model.model_config.get("extra") != "allow":
        yield from (correction(path, *miss) for miss in near_misses(model, given, unset, _SIMILAR))


def _dropped_by_record(
    kept: dict[Any, Any], given: dict[str, Any], path: Location, records: Records
) -> Iterator[Typo]:
    # A TypedDict's value does not know its class, so consider every record that has its fields.
    fields = [
        member for record in records if kept.keys() <= record.keys() for member in record.values()
    ]
    known = {name for spellings in fields for name in spellings}
    unset = [spellings[0] for spellings in fields if given.keys().isdisjoint(spellings)]
    for name in islice((name for name in given if name not in known), _COMPARED_MAX):
        if meant := _near(name, unset, _SIMILAR):
            yield correction(path, name, meant)


@cache
def _records(model: type[BaseModel]) -> Records:
    return list(_records_by_class(model).values()) if issubclass(model, Box) else []


def _records_by_class(model: type[BaseModel]) -> dict[type, dict[str, list[str]]]:
    found = {}
    for node in nodes(schema_of(model)):
        if node["type"] == "typed-dict":
            found[node.get("cls", dict)] = node["fields"]
        elif node["type"] == "dataclass":
            arguments = next(inner for inner in nodes(node) if inner["type"] == "dataclass-args")
            found[node["cls"]] = {field["name"]: field for field in arguments["fields"]}
    return {
        cls: {name: [*_aliases(declared), name] for name, declared in fields.items()}
        for cls, fields in found.items()
    }


def _aliases(field: dict[str, Any]) -> list[str]:
    """Return the aliases in a field's core schema, which has a name, a path or several paths."""
    alias = field.get("validation_alias", [])
    choices = [alias] if isinstance(alias, str) else alias
    return [str(choice[0] if isinstance(choice, list) else choice) for choice in choices]


@cache
def _names(model: type[BaseModel]) -> Collection[str]:
    """Return the names of the top-level members. A root model has those of its content."""
    fields = [spellings_of(name, field) for name, field in model.model_fields.items()]
    if issubclass(model, RootModel):
        content: Any = model.model_fields["root"].annotation
        records = _records_by_class(model)
        kinds = get_args(content) if get_origin(content) in (Union, UnionType) else [content]
        own = (records.get(get_origin(kind) or kind, {}) for kind in kinds)
        fields = [spellings for record in own for spellings in record.values()]
    # Of two names with the same letters, `_near` suggests the later one, so aliases come last.
    return dict.fromkeys(spelling for spellings in fields for spelling in reversed(spellings))


def spellings_of(name: str, field: FieldInfo) -> list[str]:
    """Return the member names from which a field can be read, with aliases first."""
    alias = field.validation_alias or field.alias
    choices = getattr(alias, "choices", [alias])
    return [
        *(str(getattr(choice, "path", [choice])[0]) for choice in choices if choice is not None),
        name,
    ]


def _ratio_needed(model: type[BaseModel]) -> float:
    """Return how similar an unknown name must be to count as misspelt.

    A model that forbids unknown members rejects the name anyway. If the model ignores unknown
    members, the name may be intentional. The name then counts as misspelt only if it differs from a
    field in nothing but case or punctuation.
    """
    return _SIMILAR if model.model_config.get("extra") == "forbid" else 1.0


def _near(name: str, among: Iterable[str], ratio: float) -> str:
    """Return the name that was probably meant, or "" if no name is similar."""
    plain = {_letters(candidate): candidate for candidate in among}
    found = difflib.get_close_matches(_letters(name), plain, n=1, cutoff=ratio)
    return plain[found[0]] if found else ""


def _letters(name: str) -> str:
    return "".join(filter(str.isalnum, name.casefold()))
