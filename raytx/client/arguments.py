"""Checks and encodes the arguments of a client's requests."""

import operator
import time
from collections.abc import Callable, Collection, Mapping
from datetime import datetime, timedelta
from typing import Any, cast

import msgspec
from pydantic import BaseModel

from raytx.actors.runtime.queries.query import query_named_by
from raytx.app_code.user_code import fresh_context
from raytx.client.query_sender import SnapshotQuery
from raytx.definitions.asked import EPOCH, MS
from raytx.definitions.definition import INPUT_BYTES_MAX, NAME, check_key, in_ms
from raytx.definitions.event import Event, check_item
from raytx.deploy.connection.attachment import Deployment
from raytx.errors import DefiniteError, ErrorCode, invalid_input, wrong_type
from raytx.limits import (
    ECHO_CHARS_MAX,
    EVENT_BYTES_MAX,
    FLOW_WAIT_DAYS_MAX,
    FLOW_WAIT_MS_MAX,
    clipped,
    is_encodable,
)
from raytx.orchestrator.core.load.admission import check_deadline
from raytx.orchestrator.transaction_log.names import unknown_name
from raytx.orchestrator.transaction_log.queries import TransactionQuery, check_query
from raytx.values.boxes import Box, boxed
from raytx.values.codec import encode_data
from raytx.values.named_tuples import ARGUMENTS, Layouts
from raytx.values.parameters import Parameters, packed, request_of, why_ambiguous
from raytx.wire.ids import is_id

WAIT_MS_MAX = 24 * 60 * 60 * 1000
QUERY_S_MAX = 24 * 60 * 60


SNAPSHOT_QUERIES_MAX = 10_000
QueryData = object
QuerySpec = (
    tuple[str, str, *tuple[QueryData, ...]]
    | tuple[Callable[..., Any], *tuple[QueryData, ...]]
    | Callable[..., Any]
)


def checked_deadline(deadline: int | timedelta) -> int:
    deadline_ms = in_ms(plain(deadline))
    # On the wire, 0 means the flow's own deadline.
    check_deadline(deadline_ms or -1)
    return deadline_ms


def checked_start(at: datetime) -> int:
    if not isinstance(at, datetime) or at.utcoffset() is None:
        raise invalid_input(
            "at: must be a datetime with a time zone, such as datetime.now(UTC) + "
            f"timedelta(days=1); got {clipped(repr(at), ECHO_CHARS_MAX)}",
            "at",
        )
    start_ms = int(-((EPOCH - at) // MS))
    if start_ms - time.time_ns() // 1_000_000 > FLOW_WAIT_MS_MAX:
        raise invalid_input(f"at: {at} is more than {FLOW_WAIT_DAYS_MAX} days away", "at")
    # On the wire, 0 means no delay.
    return max(start_ms, 1)


def checked_wait(wait: int | timedelta) -> int:
    wait_ms = in_ms(plain(wait))
    if type(wait_ms) is not int or not 0 <= wait_ms <= WAIT_MS_MAX:
        raise invalid_input(
            f"wait_ms: must be a whole number from 0 to {WAIT_MS_MAX}, got {wait_ms!r}", "wait_ms"
        )
    return wait_ms


def checked_timeout(timeout_s: float) -> float:
    timeout_s = plain(timeout_s)
    if type(timeout_s) not in (int, float) or not 0 < timeout_s <= QUERY_S_MAX:
        raise invalid_input(
            f"timeout_s: must be a number of seconds up to {QUERY_S_MAX}, got {timeout_s!r}",
            "timeout_s",
        )
    return timeout_s


def checked_item_and_sender(item: str, sender: str) -> tuple[str, str]:
    item = plain(item)
    sender = plain(sender)
    if problem := check_item(item):
        raise invalid_input(problem, "item")
    if not isinstance(sender, str) or not is_encodable(sender):
        raise invalid_input("sender: must be text", "sender")
    return item, sender


def plain_query(query: TransactionQuery) -> TransactionQuery:
    """Check a query, whose filters may have come from an array."""
    if isinstance(query, TransactionQuery):
        query = TransactionQuery(*map(plain, msgspec.structs.astuple(query)))
    return check_query(query)


def encoded_event(event: Event[Any] | str, body: Any) -> tuple[str, bytes]:
    if isinstance(event, Event):
        is_empty = body is None and event.body_model is event.model
        return plain(event.name), event.encode({} if is_empty else as_python(body))
    if not isinstance(event, str) or not NAME.fullmatch(event):
        raise DefiniteError(
            ErrorCode.UNKNOWN_EVENT,
            f"event: {clipped(repr(event), ECHO_CHARS_MAX)} is not an Event or the name of an "
            "event",
        )
    return plain(event), encoded_data(f"event {event}", body, EVENT_BYTES_MAX)


def encoded_data(what: str, data: Any, bytes_max: int, layouts: Layouts | None = None) -> bytes:
    """Encode data without validating it, because the receiver validates it.

    None is sent as `{}`, and arrives as None unless the declared type accepts an empty dictionary.
    """
    try:
        payload = fresh_context().run(
            encode_data, {} if data is None else as_python(data), layouts=layouts
        )
    except ValueError as error:
        raise invalid_input(f"{what}: {error}") from None
    check_size(what, len(payload), bytes_max)
    return payload


def check_size(what: str, size: int, bytes_max: int) -> None:
    if size > bytes_max:
        raise DefiniteError(
            ErrorCode.TOO_LARGE, f"{what}: the request has {size} bytes; the limit is {bytes_max}"
        )


def checked_key(key: str) -> str:
    if problem := check_key(key):
        raise DefiniteError(ErrorCode.INVALID_KEY, problem)
    return key if type(key) is str else plain(key)


def checked_identity(key: str | None, transaction: str | None) -> tuple[str, str]:
    if (key is None) == (transaction is None):
        raise invalid_input("give either key or transaction")
    if transaction is None:
        assert key is not None
        return checked_key(key), ""
    if not isinstance(transaction, str):
        raise wrong_type("transaction", "text", transaction)
    if not is_id(transaction):
        raise invalid_input(
            "transaction: an id must be 32 lower-case hexadecimal digits", "transaction"
        )
    return "", plain(transaction)


def plain[T](argument: T) -> T:
    """Return text or a number as its built-in type, which is the only one that can be sent."""
    if isinstance(argument, str):
        # `str()` of a `(str, Enum)` member would give its name instead of its value.
        return cast("T", str.__str__(argument))
    if isinstance(argument, int) and not isinstance(argument, bool):
        return cast("T", int(argument))
    return cast("T", as_python(argument))


def as_python(value: Any) -> Any:
    """Convert numpy and pandas values to built-in types, without importing either library."""
    try:
        return _converted(value, {})
    except RecursionError:
        return value


def _converted(value: Any, known: dict[int, Any]) -> Any:
    if isinstance(value, (dict, list, tuple)):
        if id(value) not in known:
            # Register the value before converting it, because the value may contain itself.
            known[id(value)] = value
            known[id(value)] = _converted_parts(value, known)
        return known[id(value)]
    library = type(value).__module__.partition(".")[0]
    if library == "numpy":
        # An array of objects, such as a column of lists in Ray Data, may contain further arrays.
        has_objects = getattr(getattr(value, "dtype", None), "hasobject", False)
        return _converted(_from_numpy(value), {}) if has_objects else _from_numpy(value)
    return _from_pandas(value) if library == "pandas" else value


def _converted_parts(value: Any, known: dict[int, Any]) -> Any:
    is_dict = isinstance(value, dict)
    old = [*value, *value.values()] if is_dict else value
    new = [_converted(item, known) for item in old]
    if all(map(operator.is_, new, old, strict=True)):
        return value
    return dict(zip(new[: len(value)], new[len(value) :], strict=True)) if is_dict else new


def _from_numpy(value: Any) -> Any:
    kind = getattr(getattr(value, "dtype", None), "kind", "")
    # Python's times have no nanoseconds, so numpy would return an integer for such a value.
    if kind and kind in "mM":
        value = value.astype(f"{'timedelta' if kind == 'm' else 'datetime'}64[us]")
    return value.tolist() if hasattr(value, "tolist") else value


def _from_pandas(value: Any) -> Any:
    if type(value).__name__ in ("NaTType", "NAType"):
        return None
    for name in ("to_pydatetime", "to_pytimedelta"):
        if hasattr(value, name):
            return getattr(value, name)()
    return value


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
    deployment: Deployment,
    service: Any,
    name: Any = ...,
    *given: Any,
    options: Collection[str] = (),
) -> SnapshotQuery:
    # A lazy client knows only its own app until it has reached the deployment.
    services = deployment.record.services or [*deployment.app_or_outline().by_service]
    model = None
    if callable(service):
        first = name
        service, name, codec, model = query_named_by(service)
        if isinstance(first, str) and not issubclass(codec.model, Box):
            raise _text_for_model(f"{service}.query_{name}", codec.model)
        if why := why_ambiguous(codec, (first, *given), options):
            raise invalid_input(f"{service}.query_{name} {why}")
        try:
            codec, request = packed(codec, first, *given)
        except ValueError as error:
            raise invalid_input(f"{service}.query_{name} {error}") from None
        request = boxed(codec.model, None) if request is None else request
        count = len(codec.names) if isinstance(codec, Parameters) else None
    else:
        arguments = [argument for argument in given if argument is not ...]
        request = request_of(arguments)
        # An empty dictionary is also the request of a query without arguments.
        count = None if isinstance(request, dict) and not request else len(arguments)
    is_known = service in services if services or deployment.run else isinstance(service, str)
    if not is_known:
        raise unknown_name("service", str(service), services)
    if not isinstance(name, str) or not is_encodable(name):
        raise invalid_input(
            f"name: {None if name is ... else name!r} is not the name of a query", "name"
        )
    # This note tells several arguments from one list, and None from a missing argument. A query is
    # not stored, so it needs no names.
    layouts = None if count is None else {ARGUMENTS: [""] * count}
    payload = encoded_data(f"{service}.{name}", request, INPUT_BYTES_MAX, layouts)
    return SnapshotQuery(plain(service), plain(name), payload, model)


def _text_for_model(handler: str, model: type[BaseModel]) -> DefiniteError:
    fields = ", ".join(
        f"{field.alias or name!r}: ..." for name, field in model.model_fields.items()
    )
    return invalid_input(
        f"request: {handler} takes a {model.__name__} or a dict such as {{{fields}}}, not a str",
        "request",
    )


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
