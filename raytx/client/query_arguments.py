"""Checks and encodes the queries that a client asks, singly or as a snapshot."""

from collections.abc import Callable, Mapping
from typing import Any

from raytx.actors.runtime.queries.query import query_named_by
from raytx.client.arguments import check_size, encoded_data, plain
from raytx.client.query_sender import SnapshotQuery
from raytx.deploy.connection.attachment import Deployment
from raytx.orchestrator.definitions.definition import INPUT_BYTES_MAX
from raytx.orchestrator.errors import invalid_input
from raytx.orchestrator.limits import ECHO_CHARS_MAX, clipped, is_encodable
from raytx.orchestrator.transaction_log.names import unknown_name
from raytx.orchestrator.values.boxes import Box, boxed
from raytx.orchestrator.values.named_tuples import ARGUMENTS
from raytx.orchestrator.values.parameters import Parameters, packed, request_of

SNAPSHOT_QUERIES_MAX = 10_000
QueryData = object
QuerySpec = (
    tuple[str, str, *tuple[QueryData, ...]]
    | tuple[Callable[..., Any], *tuple[QueryData, ...]]
    | Callable[..., Any]
)


def checked_snapshot(
    deployment: Deployment, queries: Mapping[str, QuerySpec]
) -> dict[str, SnapshotQuery]:
    if not isinstance(queries, Mapping) or not 1 <= len(queries) <= SNAPSHOT_QUERIES_MAX:
        raise invalid_input(
            f"queries: must be a dict of 1 to {SNAPSHOT_QUERIES_MAX} queries, such as "
            '{"total": ("bank", "total", {})}',
            "queries",
        )
    checked = {label: _in_snapshot(deployment, label, query) for label, query in queries.items()}
    check_size("queries", sum(len(query.request) for query in checked.values()), INPUT_BYTES_MAX)
    return checked


def checked_query(
    deployment: Deployment, service: Any, name: Any = ..., *given: Any
) -> SnapshotQuery:
    # A lazy client knows only its own app until it has reached the deployment.
    services = deployment.record.services or [*deployment.app.by_service]
    model = None
    if callable(service):
        first = name
        service, name, codec, model = query_named_by(service)
        if isinstance(first, str) and not issubclass(codec.model, Box):
            raise invalid_input("name: a handler is followed only by its request", "name")
        try:
            request = packed(codec, first, *given)
        except ValueError as error:
            raise invalid_input(f"{service}.query_{name} {error}") from None
        request = boxed(codec.model, None) if request is None else request
        count = len(codec.names) if isinstance(codec, Parameters) else 1
    else:
        arguments = [argument for argument in given if argument is not ...]
        request = request_of(arguments)
        count = len(arguments)
    if service not in services:
        raise unknown_name("service", str(service), services)
    if not isinstance(name, str) or not is_encodable(name):
        raise invalid_input(
            f"name: {None if name is ... else name!r} is not the name of a query", "name"
        )
    # This note tells several arguments from one list. A query is not stored, so it needs no names.
    layouts = {ARGUMENTS: [""] * count} if count > 1 else None
    payload = encoded_data(f"{service}.{name}", request, INPUT_BYTES_MAX, layouts)
    return SnapshotQuery(plain(service), plain(name), payload, model)


def _in_snapshot(deployment: Deployment, label: str, query: QuerySpec) -> SnapshotQuery:
    parts: Any = (query,) if callable(query) else query
    is_query = isinstance(parts, tuple | list) and (len(parts) > 1 or any(map(callable, parts)))
    if not isinstance(label, str) or not is_query:
        raise invalid_input(
            f"queries: {clipped(repr(label), ECHO_CHARS_MAX)} must be a label that maps to "
            "(handler, *arguments) or (service, query, *arguments)",
            "queries",
        )
    return checked_query(deployment, *parts)
