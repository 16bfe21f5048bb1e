"""Detects a misspelt label name, which would otherwise look like a search without matches.

The log alone cannot tell, because an erasure or a purge may have removed the last label of a name.
A saga does not declare its names either, so they are read from the code of its `labels` function.
"""

import inspect
from collections.abc import Callable, Iterator, Mapping
from contextlib import suppress
from functools import partial
from types import CodeType, FunctionType, MethodType

from raytx.orchestrator.definitions.saga import Saga
from raytx.orchestrator.deploy.app_outline import AppOutline
from raytx.orchestrator.runtime.app import App
from raytx.orchestrator.transaction_log.names import did_you_mean, listed
from raytx.orchestrator.transaction_log.queries import TransactionQuery
from raytx.orchestrator.transaction_log.reader import LogReader


def unknown_label(query: TransactionQuery, log: LogReader, app: Callable[[], App | None]) -> str:
    """Describe the first label name that neither the log nor the app has, or return "".

    `app` is called only for a name that the log lacks, and returns None if it cannot be imported.
    """
    stored = log.label_names() if query.labels else []
    missing = [name for name in query.labels or () if name not in stored]
    if not missing:
        return ""
    found = app()
    if found is None or isinstance(found, AppOutline):
        # A log without labels has nothing that another spelling would find.
        possible, owners = set(() if stored else missing), "no stored transaction"
    else:
        possible, owners = possible_names(found), "no saga of the app and no stored transaction"
    for name in missing:
        if name not in possible:
            hint = did_you_mean(name, {*stored, *possible}) or listed(stored)
            return f"{owners} has a label named {name!r}{hint}"
    return ""


def possible_names(app: App) -> set[str]:
    """Return the label names of an app's sagas, along with any other text in their functions."""
    sagas = [saga for saga in app.sagas if saga.labels is not None]
    return {name for saga in sagas for name in (*_texts_in_code(saga), *_names_of_example(saga))}


def _names_of_example(saga: Saga) -> list[str]:
    assert saga.labels is not None
    # A missing or broken example must not prevent an erasure.
    with suppress(Exception):
        return list(saga.labels(saga.sample(0)))
    return []


def _texts_in_code(saga: Saga) -> Iterator[str]:
    waiting: list[object] = [saga.labels, type(saga.labels).__call__]
    # The values are kept, so that their ids are not reused.
    seen: dict[int, object] = {}
    while waiting:
        if isinstance(value := waiting.pop(), str):
            yield value
        elif id(value) not in seen:
            seen[id(value)] = value
            waiting += _parts_of(value, saga.input)


def _parts_of(value: object, model: type) -> list[object]:
    match value:
        case tuple() | list() | set() | frozenset() | Mapping():
            return list(value)
        case partial():
            return [value.func, *value.args, *value.keywords.values()]
        case property():
            return [value.fget]
        case MethodType():
            return [value.__func__]
        case FunctionType():
            cells = _closed_over(value)
            return [value.__defaults__, *cells, *_used_by(value.__code__, value.__globals__, model)]
    return []


def _closed_over(function: FunctionType) -> Iterator[object]:
    for cell in function.__closure__ or ():
        # A cell is empty until its variable is assigned.
        with suppress(ValueError):
            yield cell.cell_contents


def _used_by(code: CodeType, scope: Mapping[str, object], model: type) -> Iterator[object]:
    """Yield the constants, global values and attributes of the input model that code refers to."""
    for constant in code.co_consts:
        yield from _used_by(constant, scope, model) if inspect.iscode(constant) else [constant]
    for name in code.co_names:
        yield scope.get(name)
        yield inspect.getattr_static(model, name, None)
