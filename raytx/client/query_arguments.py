"""Checks and encodes the queries that a client asks, singly or as a snapshot."""

from collections.abc import Callable, Mapping
from typing import Any

from raytx.actors.runtime.queries.query import query_named_by
from raytx.client.arguments import check_size, encoded_data
from raytx.client.array_values import plain
from raytx.client.query_sender import SnapshotQuery
from raytx.deploy.connection.attachment import Deployment
from raytx.orchestrator.definitions.definition import INPUT_BYTES_MAX
from raytx.orchestrator.errors import invalid_input
from raytx.orchestrator.limits import ECHO_CHARS_MAX, clipped, is_encodable
from raytx.orchestrator.transaction_log.names import unknown_name
from raytx.orchestrator.values.boxes import Box, boxed

SNAPSHOT_QUERIES_MAX = 10_000
QueryData = object
QuerySpec = (
    tuple[str, str]
    | tuple[str, str, QueryData]
    | tuple[Callable[..., Any], QueryData]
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
    deployment: Deployment, service: Any, name: Any = None, request: Any = None
) -> SnapshotQuery:
    # A lazy client knows only its own app until it has reached the deployment.
    services = deployment.record.services or [*deployment.app.by_service]
    model = None
    if callable(service):
        first = name
        service, name, expected, model = query_named_by(service)
        is_name = isinstance(first, str) and not issubclass(expected, Box)
        if is_name or (first is not None and request is not None):
            raise invalid_input("name: a handler is followed only by its request", "name")
        request = request if first is None else first
        request = boxed(expected, None) if request is None else request
    if service not in services:
        raise unknown_name("service", str(service), services)
    if not isinstance(name, str) or not is_encodable(name):
        raise invalid_input(f"name: {name!r} is not the name of a query", "name")
    payload = encoded_data(f"{service}.{name}", request, INPUT_BYTES_MAX)
    return SnapshotQuery(plain(service), plain(name), payload, model)


def _in_snapshot(deployment: Deployment, label: str, query: QuerySpec) -> SnapshotQuery:
    parts: Any = (query,) if callable(query) else query
    is_query = isinstance(parts, tuple | list) and len(parts) in (
        (1, 2) if parts and callable(parts[0]) else (2, 3)
    )
    if not isinstance(label, str) or not is_query:
        raise invalid_input(
            f"queries: {clipped(repr(label), ECHO_CHARS_MAX)} must be a label that maps to "
            "(service, query) or (service, query, request), or to (handler, request)",
            "queries",
        )
    return checked_query(deployment, *parts)
