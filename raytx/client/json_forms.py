"""Converts between JSON and an app's models, for the command line and the HTTP API.

A client gets results, values and answers as plain data, which lacks the aliases and JSON
serializers of the original models. Converting JSON to plain data would also lose digits of some
numbers. Both directions therefore go through the models.
"""

from collections.abc import Iterable, Mapping, Sequence
from typing import Any

from pydantic import BaseModel, ValidationError

from raytx.actors.runtime.queries.query import Query
from raytx.actors.service import Refused, Service
from raytx.app_code.user_code import fresh_context
from raytx.application.app import App
from raytx.application.app_styles import flow_source, result_source, value_model
from raytx.client.handle import (
    Outcome,
    QueryHandle,
    Snapshot,
    Waiting,
    encoded_answer,
    encoded_answers,
)
from raytx.client.spelling import check_names, typo_in_event
from raytx.definitions.asked import HandlerKind, Target
from raytx.definitions.definition import Definition, Step
from raytx.definitions.flow import Flow
from raytx.errors import invalid_input
from raytx.orchestrator.transaction_log.commits import FeedCommit
from raytx.telemetry.event_log import iso
from raytx.values.json_documents import exact_input, has_exact_numbers, with_shortest_numbers
from raytx.values.json_styles import NO_STYLES, JsonStyles, style_of
from raytx.values.readers import encoded_reader, misfit
from raytx.values.redaction import redact
from raytx.values.schemas import is_plain_in_json
from raytx.values.stored_json import stored_json
from raytx.wire.ids import began_ms_of
from raytx.wire.records import FlowRecords, LoggedStep, StoredTransaction, TransactionState
from raytx.wire.replacements import plain_name
from raytx.wire.step_names import PIVOT_PREFIX

# Maps each label to a service, a query and a request.
Queries = Mapping[str, tuple[str, str, Any]]
_Model = type[BaseModel] | None
_COPIED = ("transaction", "results_missing", "code", "message", "service", "step", "applied")


def json_outcome(
    app: App,
    flow: str,
    found: Outcome | Waiting,
    stored: StoredTransaction | None,
    styles: JsonStyles = NO_STYLES,
    *,
    redacted: bool = False,
) -> dict[str, Any]:
    """Convert an outcome, or the progress of a sleeping flow, to JSON.

    `flow` may be "" if the flow is unknown. See `needs_log` for when `stored` is needed.
    """
    values = _Values(app, flow, found.transaction, stored, styles, redacted=redacted)
    results = {result.step: values.result(result.step, result.result) for result in found.encoded}
    if isinstance(found, Waiting):
        since, until = (iso(round(time.timestamp() * 1000)) for time in (found.since, found.until))
        wait = {"event": found.event, "item": found.item, "since": since, "until": until}
        any_of = {"any_of": list(found.events)} if len(found.events) > 1 else {}
        fields = {"transaction": found.transaction, "results": results, "waiting": wait | any_of}
        return fields | values.notice()
    return {name: getattr(found, name) for name in _COPIED} | {
        "status": found.status.value,
        "results": results if found.has_results else None,
        "value": values.returned(found.encoded_value) if found.encoded_value else None,
        **({"redrive_of": found.redrive_of} if found.redrive_of else {}),
        **({"not_found": True} if found.not_found else {}),
        **values.notice(),
    }


def json_commit(app: App, commit: FeedCommit, styles: JsonStyles = NO_STYLES) -> dict[str, Any]:
    """Convert a commit of the change feed to JSON.

    Only values of a secret type are redacted. A plain value under a secret name, or text that looks
    like a token, is written as it is.
    """
    begun = commit.begun
    decided = commit.decided
    is_erased = commit.is_erased
    records = FlowRecords(list(commit.stages)) if begun.is_flow else None
    stored = StoredTransaction(begun, TransactionState.COMMITTED, decided, flow=records)
    values = _Values(app, begun.flow, begun.transaction, stored, styles, redacted=False)
    value = decided.flow.value if decided.flow and not is_erased else b""
    return {
        "position": str(commit.position),
        "transaction": begun.transaction,
        "key": begun.key,
        "saga": begun.flow,
        "version": begun.version,
        "at": iso(decided.at_ms),
        "labels": {} if is_erased else dict(begun.labels),
        "input": None if is_erased else values.input(begun.input),
        "results": {
            step: values.result(step, result)
            for step, result in ({} if is_erased else commit.results).items()
        },
        "value": values.returned(value) if value else None,
        "results_missing": is_erased or commit.results_missing,
        "erased": is_erased,
        **values.notice(),
    }


def json_returned(app: App, stored: StoredTransaction, styles: JsonStyles = NO_STYLES) -> Any:
    """Convert the value of a committed flow to JSON, as `json_outcome` does."""
    assert stored.decided is not None
    assert stored.decided.flow is not None
    begun = stored.begun
    values = _Values(app, begun.flow, begun.transaction, stored, styles, redacted=False)
    return values.returned(stored.decided.flow.value)


def needs_log(
    app: App, flow: str, found: Outcome | Waiting, styles: JsonStyles = NO_STYLES
) -> bool:
    """Return whether the log must be read to determine the models of these results."""
    if styles.replaced and styles.replaced[-1][0] > began_ms_of(found.transaction):
        return True
    flows = _candidates(app, flow, None)
    if flow and len(flows) == 1 and not flows[0].is_flow:
        return False
    choices = [
        [*_result_models(app, flows, result.step, logged=None).values()] for result in found.encoded
    ]
    if isinstance(found, Outcome) and found.encoded_value:
        choices.append([value_model(flow) for flow in flows if flow.is_flow])
    return any(
        len({None if not model or is_plain_in_json(model) else model for model in models}) > 1
        for models in choices
    )


def json_answer(
    app: App, service: str, name: str, handle: QueryHandle, *, redacted: bool = False
) -> Any:
    """Convert the answer of a completed handle to JSON."""
    return json_value(_answer_models(app, service, name), encoded_answer(handle), redacted=redacted)


def json_snapshot(
    app: App, queries: Queries, found: Snapshot, *, redacted: bool = False
) -> dict[str, Any]:
    """Convert a snapshot to JSON.

    Refusals are listed separately, because an ordinary answer can look like a refusal.
    """
    answers = {}
    refused = {}
    for label, (service, name, _) in queries.items():
        one = found[label]
        if isinstance(one, Refused):
            refused[label] = {"code": one.code, "message": redact(one.message)}
        else:
            models = _answer_models(app, service, name)
            payload = encoded_answers(found)[label]
            answers[label] = json_value(models, payload, redacted=redacted)
    return {"position": found.position, "answers": answers, "refused": refused}


def json_value(models: Iterable[type[BaseModel]], payload: bytes, *, redacted: bool = False) -> Any:
    return stored_json(models, payload, redacted=redacted).form


def query_of(app: App, service: str, name: str) -> Query | None:
    found = app.by_service.get(service)
    return found.bound_queries.get(name) if isinstance(found, Service) else None


def exact_request(app: App, service: str, name: str, document: Any) -> Any:
    """Prepare a parsed request for `Client.query`.

    An unknown query is not an error here, because the service reports it.
    """
    known = query_of(app, service, name)
    if known is None:
        return document
    _check_is_object(name, [known.request], document)
    if isinstance(document, dict):
        check_names(name, known.request, document)
    return _read_exactly(name, known.request, document)


def exact_requests(app: App, queries: Queries) -> Queries:
    return {label: (*query[:2], exact_request(app, *query)) for label, query in queries.items()}


def event_models(app: App, name: str, stored: StoredTransaction | None) -> list[type[BaseModel]]:
    """Return the possible models of an event. If the transaction is known, there is only one."""
    flows = (one for one in _candidates(app, "", stored) if isinstance(one, Flow))
    models = list(
        dict.fromkeys(flow.by_event[name].body_model for flow in flows if name in flow.by_event)
    )
    return models if stored is None else models[:1]


def exact_event(name: str, models: Sequence[type[BaseModel]], document: Any) -> Any:
    """Prepare a parsed event body for `Client.signal`.

    The body is refused if, for each of the possible models, it has a misspelt member.
    """
    if not models:
        # The event is unknown. Let the shard report that error.
        return with_shortest_numbers(document) or document
    _check_is_object(f"event {name}", models, document)
    typos = [typo_in_event(model, document) for model in models]
    if (typo := typos[0]) and all(typos):
        raise invalid_input(f"event {name}: {typo.text}", typo.field)
    return _read_exactly(f"event {name}", models[0], document)


class _Values:
    """Converts one transaction's values, and notes those whose JSON may once have differed."""

    def __init__(
        self,
        app: App,
        flow: str,
        transaction: str,
        stored: StoredTransaction | None,
        styles: JsonStyles,
        *,
        redacted: bool,
    ) -> None:
        self._app = app
        self._styles = styles
        self._redacted = redacted
        self._transaction = transaction
        self._begun = stored.begun if stored else None
        self._flows = _candidates(app, flow, stored)
        self._steps = _logged_steps(stored)
        self._reformatted: list[str] = []

    def input(self, payload: bytes) -> Any:
        return self._of_flow("input", [flow.input for flow in self._flows], payload)

    def returned(self, payload: bytes) -> Any:
        models = [value_model(flow) for flow in self._flows if flow.is_flow]
        return self._of_flow("value", models, payload)

    def result(self, step: str, payload: bytes) -> Any:
        models = _result_models(self._app, self._flows, step, self._steps.get(step))
        source = next(iter(models), "") if self._begun else ""
        return self._convert(f"results.{step}", source, dict.fromkeys(models.values()), payload)

    def notice(self) -> dict[str, list[str]]:
        return {"reformatted": self._reformatted} if self._reformatted else {}

    def _of_flow(self, part: str, models: Iterable[_Model], payload: bytes) -> Any:
        source = flow_source(self._begun.flow, self._begun.version, part) if self._begun else ""
        return self._convert(part, source, models, payload)

    def _convert(self, name: str, source: str, models: Iterable[_Model], payload: bytes) -> Any:
        form, model, is_whole = stored_json(models, payload, redacted=self._redacted)
        if not is_whole or (
            source
            and self._styles.has_changed(source, began_ms_of(self._transaction), style_of(model))
        ):
            self._reformatted.append(name)
        return form


def _check_is_object(what: str, models: Iterable[type[BaseModel]], document: Any) -> None:
    """Require a JSON object, except for a root model, which may take a list or a single value."""
    is_root = any(model.__pydantic_root_model__ for model in models)
    if not isinstance(document, dict) and not is_root:
        raise invalid_input(f'{what}: it must be a JSON object: write {{"field": value}}')


def _read_exactly(what: str, model: type[BaseModel], document: Any) -> Any:
    # The client treats None as an empty object, so a JSON null must be passed as a model.
    if document is not None and not has_exact_numbers(document):
        return document
    read = encoded_reader(model)
    run = fresh_context().run
    try:
        return run(read, run(exact_input, model, document, read))
    except ValidationError as error:
        raise misfit(what, error) from None


def _candidates(app: App, name: str, stored: StoredTransaction | None) -> list[Definition]:
    """Return the flow versions that a transaction may belong to.

    The transaction's own version comes first if it is known, followed by the others, newest first.
    """
    name, version = (name, None) if stored is None else (stored.begun.flow, stored.begun.version)
    found = [flow for flow in app.flows if name in ("", flow.name)]
    return sorted(found, key=lambda flow: (flow.version != version, -flow.version))


def _logged_steps(stored: StoredTransaction | None) -> dict[str, LoggedStep]:
    if stored is None or stored.flow is None:
        return {}
    end = stored.decided and stored.decided.flow
    steps = [step for stage in stored.flow.stages for step in stage.steps]
    steps += [answered.step for part in stored.flow.parts for answered in part.steps]
    return {plain_name(step.name): step for step in (*steps, *(end.locking if end else ()))}


def _result_models(
    app: App, flows: Iterable[Definition], step_name: str, logged: LoggedStep | None
) -> dict[str, _Model]:
    """Return the possible models of a step's result, by their source.

    A flow may have several candidates, because it can give any name to any step.
    """
    found: list[Target | Step | LoggedStep] = []
    for flow in flows:
        if isinstance(flow, Flow):
            found += (
                target for target in flow.targets.values() if target.part is not HandlerKind.PERFORM
            )
        elif step_name in flow.by_name:
            found.append(flow.by_name[step_name])
    models: dict[str, _Model] = {}
    steps = found if logged is None else [logged]
    for step in steps:
        service = app.by_service.get(step.service)
        operation = step.operation.removeprefix(PIVOT_PREFIX)
        if isinstance(service, Service) and operation in service.bound:
            models[result_source(step.service, operation)] = service.bound[operation].result
    return models


def _answer_models(app: App, service: str, name: str) -> list[type[BaseModel]]:
    known = query_of(app, service, name)
    return [known.answer] if known else []
