"""Reads the transactions of a JSON file for `raytx submit`, and checks each as a shard would."""

from __future__ import annotations

import difflib
import unicodedata
from contextlib import suppress
from functools import cache
from itertools import islice
from typing import IO, TYPE_CHECKING, Any, NamedTuple

from pydantic import BaseModel, ConfigDict, Field, ValidationError

from raytx.orchestrator.core.admission import check_key
from raytx.orchestrator.core.saga import DEADLINE_MS_MAX, describe
from raytx.orchestrator.errors import DefiniteError, ErrorCode
from raytx.orchestrator.values.codec import field_name, input_reader
from raytx.orchestrator.values.json_documents import exact_input, read_documents

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable, Iterator

    from raytx.orchestrator.core.saga import Saga
    from raytx.orchestrator.runtime.app import App


class Submission(NamedTuple):
    """One transaction to submit, and the line where it begins."""

    line: int
    saga: str
    input: dict[str, Any]
    key: str | None = None
    deadline_ms: int | None = None


class _Envelope(BaseModel):
    """An object that has the input as a member, beside saga, key or deadline."""

    model_config = ConfigDict(extra="forbid")

    saga: str
    input: dict[str, Any]
    key: str | None = None
    deadline_ms: int | None = Field(default=None, ge=1, le=DEADLINE_MS_MAX)


MEMBERS = tuple(_Envelope.model_fields)
# Names of at least this `difflib` ratio are taken for one name and its misspelling.
_SIMILAR = 0.8
# How many members of an object are searched for a misspelt name.
_COMPARED_MAX = 1_000
_EXPECTED_FORM = 'write {"saga": ..., "key": ..., "input": {...}}'


def read_submissions(
    stream: IO[bytes],
    app: App,
    saga: str | None = None,
    is_known: Callable[[str], bool] = lambda _: False,
) -> Iterator[Submission]:
    """Yield the transactions of a file one by one; `read_documents` describes the file's form.

    An object is either `{saga, input, key?, deadline_ms?}` or the input alone.

    Args:
        stream: the file.
        app: its sagas check the inputs.
        saga: for inputs that name no saga; None = the app's first one.
        is_known: whether the log has a transaction with this key. A new key that looks like
            another one is refused.

    Raises:
        DefiniteError: E_INVALID_INPUT, E_INVALID_KEY, E_UNKNOWN_SAGA, E_TOO_LARGE, naming the line.
    """
    default = saga or app.sagas[0].name
    for line, value in read_documents(stream):
        try:
            submission = _submission(line, value, app, default)
            _check_key(submission.key, is_known)
        except DefiniteError as error:
            raise DefiniteError(error.code, f"line {line}: {error.message}") from None
        yield submission


def _submission(line: int, value: Any, app: App, default: str) -> Submission:
    if not isinstance(value, dict):
        raise _wrong(f"expected an object, not {_kind(value)}")
    if "input" not in value or not value.keys() <= set(MEMBERS):
        saga = app.saga(default)
        _check_bare_input(value, saga.input)
        found = Submission(line, default, value)
    else:
        try:
            found = Submission(line, **dict(_Envelope.model_validate({"saga": default} | value)))
        except ValidationError as error:
            raise _wrong(describe(error)) from None
        saga = app.saga(found.saga)
    _check_names(found.input, saga)
    try:
        found = found._replace(input=exact_input(saga.input, found.input))
        _check_input(saga, found.input)
    except ValidationError as error:
        raise _wrong(f"{saga.name}: {_hint(error, found.input) or describe(error)}") from None
    except TypeError as error:
        # Of one of the app's validators; `Saga.encode_input` treats it the same way
        raise _wrong(f"{saga.name}: TypeError: {error}") from None
    return found


def _check_input(saga: Saga, data: dict[str, Any]) -> None:
    """Check an input as a shard would; pydantic's own error is raised if there is one."""
    try:
        saga.encode_input(data)
    except DefiniteError:
        with suppress(RecursionError):
            input_reader(saga.input)(data)
        raise


def _check_bare_input(value: dict[str, Any], model: type[BaseModel]) -> None:
    """Refuse saga, key or deadline among the members of an input, which might ignore them."""
    if model.model_config.get("extra") == "allow":
        return
    unknown = islice((name for name in value if name not in _names(model)), _COMPARED_MAX)
    meant = {name: near for name in unknown if (near := _near(name, MEMBERS, _ratio_needed(model)))}
    for name, near in meant.items():
        if name != near:
            raise _wrong(f'unknown member "{field_name([name])}": write {near}')
    if meant:
        other = next((name for name in value if name not in MEMBERS), "")
        problem = (
            f'"{field_name([other])}" cannot be beside "{next(iter(meant))}"'
            if other
            else 'the member "input" is missing'
        )
        raise _wrong(f"{problem}: {_EXPECTED_FORM}")


def _check_names(data: dict[str, Any], saga: Saga) -> None:
    """Refuse a misspelt member, even if the saga's model ignores unknown members."""
    known = _names(saga.input)
    if saga.input.model_config.get("extra") == "allow" or data.keys() <= known:
        return
    absent = {name for name in known if name not in data}
    for name in islice((name for name in data if name not in known), _COMPARED_MAX):
        if near := _near(name, absent, _ratio_needed(saga.input)):
            raise _wrong(f'{saga.name}: unknown member "{field_name([name])}": write {near}')


def _hint(error: ValidationError, data: dict[str, Any]) -> str:
    """Say what to write for a misspelt required member, or for a whole number written as 2.0."""
    for problem in error.errors(include_url=False, include_input=False):
        *path, name = problem["loc"] or ("",)
        beside, value = _at(data, path), _at(data, [*path, name])
        member = field_name(problem["loc"])
        if problem["type"] == "int_type" and isinstance(value, float) and value.is_integer():
            return f"{member}: expected a whole number, write {int(value)} instead of {value}"
        if (
            problem["type"] == "missing"
            and isinstance(beside, dict)
            and (near := _near(str(name), islice(beside, _COMPARED_MAX), _SIMILAR))
        ):
            return f'unknown member "{field_name([*path, near])}": write {member}'
    return ""


def _at(value: Any, path: list[int | str]) -> Any:
    for part in path:
        try:
            value = value[part]
        except (KeyError, IndexError, TypeError):
            return None
    return value


@cache
def _names(model: type[BaseModel]) -> set[str]:
    """Return every name that an input may use for the members of a model, aliases included."""
    names = set()
    for name, field in model.model_fields.items():
        alias = field.validation_alias or field.alias
        choices = getattr(alias, "choices", [alias])
        names |= {
            name,
            *(str(getattr(one, "path", [one])[0]) for one in choices if one is not None),
        }
    return names


def _ratio_needed(model: type[BaseModel]) -> float:
    """Return how similar an unknown name must be to count as misspelt.

    A model that forbids unknown members refuses the name anyway. One that ignores them may have
    been given it on purpose, so only letter case and punctuation may differ.
    """
    return _SIMILAR if model.model_config.get("extra") == "forbid" else 1.0


def _near(name: str, among: Iterable[str], ratio: float) -> str:
    """Return the name that was probably meant; "" where none is similar."""
    plain = {_plain(one): one for one in among}
    found = difflib.get_close_matches(_plain(name), plain, n=1, cutoff=ratio)
    return plain[found[0]] if found else ""


def _plain(name: str) -> str:
    return "".join(filter(str.isalnum, name.casefold()))


def _check_key(key: str | None, is_known: Callable[[str], bool]) -> None:
    if key is None:
        return
    if problem := check_key(key):
        raise DefiniteError(ErrorCode.INVALID_KEY, problem)
    if (problem := _ambiguity(key)) and not is_known(key):
        raise DefiniteError(
            ErrorCode.INVALID_KEY, f"key: {problem}; another key would look the same"
        )


def _ambiguity(key: str) -> str:
    """Say what to change in a key that looks like another one; "" for most keys."""
    if any(one.isspace() or unicodedata.category(one) == "Cf" for one in (key[0], key[-1])):
        return f"remove the spaces or invisible characters at the ends of {key!r}"
    if not unicodedata.is_normalized("NFC", key):
        normalized = unicodedata.normalize("NFC", key)
        return f"{key!a} is not in Unicode's normal form NFC: write {normalized!r}"
    return ""


def _kind(value: Any) -> str:
    kinds = {list: "a list", str: "a string", bool: "true or false", type(None): "null"}
    return kinds.get(type(value), "a number")


def _wrong(problem: str) -> DefiniteError:
    return DefiniteError(ErrorCode.INVALID_INPUT, problem)
