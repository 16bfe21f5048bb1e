"""Converts between JSON and an app's models, for the command line and the HTTP API.

A client gets results, values and answers as plain data, which has lost the aliases and JSON
serializers of their models. In the other direction, plain data would lose the digits of numbers.
"""

from collections.abc import Iterable, Mapping, Sequence
from contextlib import suppress
from typing import Any

from pydantic import BaseModel, RootModel, ValidationError

from raytx.actors.runtime.query import Query
from raytx.actors.service import Refused, Service
from raytx.orchestrator.client.handle import Outcome, Snapshot, Waiting
from raytx.orchestrator.client.spelling import check_names, typo_in_event
from raytx.orchestrator.core.flow import Flow
from raytx.orchestrator.core.records import LoggedStep, StoredTransaction
from raytx.orchestrator.core.saga import Saga, Step
from raytx.orchestrator.core.tx import Target
from raytx.orchestrator.errors import invalid_input
from raytx.orchestrator.runtime.app import App
from raytx.orchestrator.telemetry.event_log import iso
from raytx.orchestrator.user_code import fresh_context
from raytx.orchestrator.values.codec import (
    decode_plain,
    describe,
    encoded_reader,
    is_plain_in_json,
    stored_reader,
    to_plain,
)
from raytx.orchestrator.values.json_documents import (
    exact_input,
    has_exact_numbers,
    json_form,
    redacted_form,
    with_shortest_numbers,
)
from raytx.orchestrator.values.redaction import redact

# Service, query and request, by label
Queries = Mapping[str, tuple[str, str, Any]]
_COPIED = ("transaction", "results_missing", "code", "message", "service", "step", "applied")


def json_outcome(
    app: App,
    saga: str,
    found: Outcome | Waiting,
    stored: StoredTransaction | None,
    *,
    redacted: bool = False,
) -> dict[str, Any]:
    """Convert an outcome, or a sleeper's progress; `saga` may be "", and see `needs_log`."""
    sagas, steps = _candidates(app, saga, stored), _logged_steps(stored)
    results: dict[str, Any] = {}
    for one in found.encoded:
        models = _result_models(app, sagas, one.step, steps.get(one.step))
        results[one.step] = json_value(models, decode_plain(one.result), redacted=redacted)
    if isinstance(found, Waiting):
        since, until = (iso(round(time.timestamp() * 1000)) for time in (found.since, found.until))
        wait = {"event": found.event, "item": found.item, "since": since, "until": until}
        return {"transaction": found.transaction, "results": results, "waiting": wait}
    value = None
    if found.encoded_value:
        plain = decode_plain(found.encoded_value)
        value = json_value(_value_models(sagas), plain, redacted=redacted)
    return {name: getattr(found, name) for name in _COPIED} | {
        "status": found.status.value,
        "results": results if found.has_results else None,
        "value": value,
    }


def needs_log(app: App, saga: str, found: Outcome | Waiting) -> bool:
    """Return whether only the log's records can say which models these results have."""
    sagas = _candidates(app, saga, None)
    if saga and not any(isinstance(one, Flow) for one in sagas):
        return False
    choices = [_result_models(app, sagas, result.step, None) for result in found.encoded]
    if isinstance(found, Outcome) and found.encoded_value:
        choices.append(_value_models(sagas))
    return any(
        len({None if is_plain_in_json(model) else model for model in models}) > 1
        for models in choices
    )


def json_answer(app: App, service: str, name: str, answer: Any, *, redacted: bool = False) -> Any:
    known = query_of(app, service, name)
    return json_value([known.answer] if known else [], answer, redacted=redacted)


def json_snapshot(
    app: App, queries: Queries, found: Snapshot, *, redacted: bool = False
) -> dict[str, Any]:
    """Refusals are listed apart, since an answer may have the same fields as one."""
    answers, refused = {}, {}
    for label, (service, name, _) in queries.items():
        if isinstance(one := found[label], Refused):
            refused[label] = {"code": one.code, "message": redact(one.message)}
        else:
            answers[label] = json_answer(app, service, name, one, redacted=redacted)
    return {"position": found.position, "answers": answers, "refused": refused}


def json_value(models: Iterable[type[BaseModel]], plain: Any, *, redacted: bool = False) -> Any:
    """Convert plain data with the first of the models that reads it back unchanged.

    If none does, because the model was edited since, the data stays plain so that no field is lost.
    """
    for model in models:
        if is_plain_in_json(model):
            break
        # The app's validators and serializers may raise anything
        with suppress(Exception):
            value = stored_reader(model)(plain)
            if to_plain(value) == plain:
                return redacted_form(value) if redacted else json_form(value)
    return redact(plain) if redacted else plain


def query_of(app: App, service: str, name: str) -> Query | None:
    found = app.by_service.get(service)
    return found.bound_queries.get(name) if isinstance(found, Service) else None


def exact_request(app: App, service: str, name: str, document: Any) -> Any:
    """Prepare a parsed request for `Client.query`; the service reports an unknown query."""
    known = query_of(app, service, name)
    if known is None:
        return document
    check_names(name, known.request, document)
    return _read_exactly(name, known.request, document)


def exact_requests(app: App, queries: Queries) -> Queries:
    return {label: (*one[:2], exact_request(app, *one)) for label, one in queries.items()}


def event_models(app: App, name: str, stored: StoredTransaction | None) -> list[type[BaseModel]]:
    """Return the models that an event may have: only one if its transaction is known."""
    flows = (one for one in _candidates(app, "", stored) if isinstance(one, Flow))
    models = list(dict.fromkeys(one.by_event[name].model for one in flows if name in one.by_event))
    return models if stored is None else models[:1]


def exact_event(name: str, models: Sequence[type[BaseModel]], document: Any) -> Any:
    """Prepare a parsed body for `Client.signal`; refuse it if it is misspelt for every model."""
    if not models:
        # The shard reports the unknown event
        return with_shortest_numbers(document) or document
    typos = [typo_in_event(model, document) for model in models]
    if all(typos):
        raise invalid_input(f"event {name}: {typos[0]}")
    return _read_exactly(f"event {name}", models[0], document)


def _read_exactly(what: str, model: type[BaseModel], document: Any) -> Any:
    if not has_exact_numbers(document):
        return document
    read, run = encoded_reader(model), fresh_context().run
    try:
        return run(read, run(exact_input, model, document, read))
    except ValidationError as error:
        raise invalid_input(f"{what}: {describe(error)}") from None


def _candidates(app: App, name: str, stored: StoredTransaction | None) -> list[Saga]:
    """The sagas that a transaction may have: its own version if known, then newer ones first."""
    name, version = (name, None) if stored is None else (stored.begun.saga, stored.begun.version)
    found = [saga for saga in app.sagas if name in ("", saga.name)]
    return sorted(found, key=lambda saga: (saga.version != version, -saga.version))


def _logged_steps(stored: StoredTransaction | None) -> dict[str, LoggedStep]:
    if stored is None or stored.flow is None:
        return {}
    end = stored.decided and stored.decided.flow
    steps = [step for stage in stored.flow.stages for step in stage.steps]
    return {step.name: step for step in (*steps, *(end.locking if end else ()))}


def _result_models(
    app: App, sagas: Iterable[Saga], step_name: str, logged: LoggedStep | None
) -> list[type[BaseModel]]:
    """The models that a step's result may have; a flow can give any step any name."""
    found: list[Target | Step | LoggedStep] = []
    for saga in sagas:
        if isinstance(saga, Flow):
            found += (one for one in saga.targets.values() if one.part != "perform")
        elif step_name in saga.by_name:
            found.append(saga.by_name[step_name])
    models = []
    for step in found if logged is None else [logged]:
        service = app.by_service.get(step.service)
        if isinstance(service, Service) and step.operation in service.bound:
            models.append(service.bound[step.operation].result)
    return list(dict.fromkeys(models))


def _value_models(sagas: Iterable[Saga]) -> list[type[BaseModel]]:
    """A root model stands for any other return annotation, such as a list of models."""
    kinds = (saga.value_type for saga in sagas if isinstance(saga, Flow))
    root: Any = RootModel
    return [
        kind if isinstance(kind, type) and issubclass(kind, BaseModel) else root[kind]
        for kind in kinds
        if kind is not Any
    ]
