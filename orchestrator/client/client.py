"""The client for driver programs: submits transactions to a deployment and waits for outcomes."""

from __future__ import annotations

import atexit
import operator
import os
import time
import uuid
import weakref
from collections.abc import Callable
from pathlib import Path
from typing import Any, NamedTuple, Self

from pydantic import BaseModel

from raytx.orchestrator.client.connection import Connection, InheritedConnection, open_connection
from raytx.orchestrator.client.handle import Handle, QueryHandle
from raytx.orchestrator.client.locate import named_app, named_directory
from raytx.orchestrator.core.admission import check_deadline, check_key
from raytx.orchestrator.core.ids import is_id
from raytx.orchestrator.core.messages import (
    ActKind,
    ActRequest,
    CancelRequest,
    LookupRequest,
    SubmitRequest,
)
from raytx.orchestrator.core.operator_actions import check_act
from raytx.orchestrator.core.saga import INPUT_BYTES_MAX, Saga, encode_plain
from raytx.orchestrator.core.settings import Settings
from raytx.orchestrator.core.trace_context import parse, problem_of
from raytx.orchestrator.deploy.attachment import END_S_MAX, Deployment, attach_or_start
from raytx.orchestrator.deploy.gateway_client import REJOIN_S
from raytx.orchestrator.errors import (
    DefiniteError,
    ErrorCode,
    IndefiniteError,
    OverloadedError,
    RaytxError,
)
from raytx.orchestrator.limits import is_encodable
from raytx.orchestrator.rpc.connection import leave_sessions_to_parent
from raytx.orchestrator.runtime.app import App, app_module_being_loaded
from raytx.orchestrator.runtime.input_shape import FieldCheck, Shape
from raytx.orchestrator.transaction_log.names import unknown_name

WAIT_MS_MAX = 24 * 60 * 60 * 1000
QUERY_S_DEFAULT = 30.0
QUERY_S_MAX = 24 * 60 * 60


class _Used(NamedTuple):
    saga: Saga
    shapes: dict[str, Shape]
    check: FieldCheck | None

    def encode(self, data: Any) -> bytes:
        if self.check is not None:
            self.check.check(data)
        try:
            return self.saga.encode_input(data)
        except DefiniteError:
            # The input may contain numpy values, which models refuse and no codec encodes
            plain = as_python(data)
            if plain is data:
                raise
        return self.saga.encode_input(plain)


class Client:
    """A connection to one deployment.

    It is thread-safe. As a context manager, it closes itself on exit.
    """

    def __init__(self, deployment: Deployment) -> None:
        self.deployment = deployment
        self._current_traceparent = (
            _current_traceparent_reader() if deployment.settings.tracing else None
        )
        self._used: dict[str, _Used] = {}
        self._connection: Connection | InheritedConnection = open_connection(deployment)
        _CLIENTS.add(self)

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def __repr__(self) -> str:
        return f"Client(data={str(self.deployment.data_dir)!r}, waiting={self._connection.waiting})"

    def submit(
        self,
        saga: str | Saga,
        data: BaseModel | dict[str, Any],
        *,
        key: str | None = None,
        deadline_ms: int | None = None,
        traceparent: str | None = None,
        wait_ms: int = 0,
    ) -> Handle:
        """Start a transaction. The call returns at once; concurrent submits are sent in batches.

        Args:
            saga: its name or definition.
            data: the input, a model or plain data that fits it.
            key: idempotency key, 1 to 256 bytes. During the retention period the same key and input
                is the same transaction. By default a new key is generated; read it from
                `handle.key` to retry.
            deadline_ms: time until the decision, 1 ms to 24 h; the saga's own by default.
            traceparent: W3C Trace Context of the span above the transaction's. Where the deployment
                traces, the default is OpenTelemetry's current span.
            wait_ms: how long the request may wait in this process while the deployment is
                overloaded, up to 24 h. After that, or at once with 0, the outcome is E_OVERLOADED.
                Waiting requests are held in memory without a limit.

        Returns:
            A handle: call `handle.outcome()`, or `await handle`. It fails at once with E_OVERLOADED
                or E_UNAVAILABLE if the shard has just reported that it is full or a service is
                down, or if too many requests of this client are unanswered. Then nothing was sent.
                That says nothing about an earlier submit of the same key: use `lookup` for it.

        Raises:
            DefiniteError: E_INVALID_INPUT, E_INVALID_KEY, E_UNKNOWN_SAGA, E_TOO_LARGE; nothing was
                sent.
            IndefiniteError: E_UNREACHABLE: the client is closed.
        """
        name = saga.name if isinstance(saga, Saga) else saga
        used = self._used.get(name) if isinstance(name, str) else None
        if used is None or used.shapes is not self.deployment.input_shapes:
            used = self._look_up(name)
        key = uuid.uuid4().hex if key is None else _checked_key(key)
        if deadline_ms is not None:
            check_deadline(deadline_ms or -1)
        if type(wait_ms) is not int or wait_ms:
            _check_wait(wait_ms)
        untraced = traceparent is None and self._current_traceparent is None
        trace = "" if untraced else self._place_in_trace(traceparent)
        # Before the input is encoded, since a refusal must cost next to nothing
        refusal = self._connection.refusal(key, name)
        if refusal is not None and not (wait_ms and isinstance(refusal, OverloadedError)):
            return self._refused(key, refusal)
        payload = used.encode(data)
        return self._connection.request(
            key,
            lambda number: SubmitRequest(number, key, name, payload, deadline_ms or 0, trace),
            self.cancel_handle,
            wait_ms=wait_ms,
        )

    def lookup(self, *, key: str | None = None, transaction: str | None = None) -> Handle:
        """Ask for the outcome of an earlier transaction, by key or by id.

        Raises:
            DefiniteError: E_INVALID_KEY, E_INVALID_INPUT here; E_UNKNOWN from the handle.
        """
        key, transaction = _checked_identity(key, transaction)
        return self._connection.request(
            key, lambda number: LookupRequest(number, key, transaction), self.cancel_handle
        )

    def cancel(self, *, key: str | None = None, transaction: str | None = None) -> Handle:
        """Ask to abort a transaction; the first durable decision wins.

        An unknown key is bound to an aborted transaction.

        Returns:
            A handle, whose outcome is the decision.

        Raises:
            DefiniteError: E_INVALID_KEY, E_INVALID_INPUT here; E_UNKNOWN from the handle (by id
                only).
        """
        key, transaction = _checked_identity(key, transaction)
        return self._connection.request(
            key, lambda number: CancelRequest(number, key, transaction), self.cancel_handle
        )

    def query(
        self,
        service: str,
        name: str,
        request: BaseModel | dict[str, Any] | None = None,
        *,
        timeout_s: float = QUERY_S_DEFAULT,
    ) -> QueryHandle:
        """Read a service's committed state and holds, without a transaction.

        The call returns at once; concurrent queries are sent in batches. While the service
        restarts, the query is retried.

        Args:
            service: its name.
            name: of the query, without `query_`.
            request: a model or plain data that fits the query's request; nothing by default.
            timeout_s: how long to try, up to 24 h.

        Returns:
            A handle: call `handle.answer()`, or `await handle`. It raises DefiniteError with
                E_INVALID_INPUT (naming the field, or the existing queries), E_SERVICE_ERROR
                (naming the line of the service that raised), E_TOO_LARGE, E_OVERLOADED, or the code
                of the service's refusal; IndefiniteError with E_UNREACHABLE after `timeout_s`.

        Raises:
            DefiniteError: E_INVALID_INPUT, E_TOO_LARGE; nothing was sent.
            IndefiniteError: E_UNREACHABLE: the client is closed.
        """
        services = self.deployment.record.services
        if service not in services:
            raise unknown_name("service", str(service), services)
        if not isinstance(name, str) or not is_encodable(name):
            raise DefiniteError(
                ErrorCode.INVALID_INPUT, f"name: {name!r} is not the name of a query"
            )
        if type(timeout_s) not in (int, float) or not 0 < timeout_s <= QUERY_S_MAX:
            raise DefiniteError(
                ErrorCode.INVALID_INPUT,
                f"timeout_s: must be a number of seconds up to {QUERY_S_MAX}, got {timeout_s!r}",
            )
        payload = _encoded_request(f"{service}.{name}", request)
        return self._connection.queries.ask(service, name, payload, timeout_s)

    def act(
        self, kind: ActKind, transaction: str, *, who: str, reason: str, step: str = ""
    ) -> Handle:
        """Perform an operator action on one transaction; the action is recorded.

        Programs use it through `raytx.Operator`.

        Args:
            kind: RETRY, CANCEL or RESOLVE.
            transaction: its id.
            who: name of the operator, 1 to 256 characters.
            reason: why, at most 1,000 characters.
            step: the step to resolve.

        Returns:
            A handle. The outcome OPEN means that the action is done; any other one, that the
            transaction has ended that way.

        Raises:
            DefiniteError: E_INVALID_INPUT here; E_UNKNOWN, E_NOT_RESOLVABLE from the handle:
                nothing was done.
        """
        _checked_identity(None, transaction)
        if (problem := check_act(who, reason, step)) is not None:
            raise DefiniteError(ErrorCode.INVALID_INPUT, problem)
        at_ms = time.time_ns() // 1_000_000
        return self._connection.request(
            "",
            lambda number: ActRequest(number, kind, transaction, who, reason, at_ms, step),
            self.cancel_handle,
        )

    def abandon(self, handle: Handle) -> None:
        """Stop sending a handle's request; the handle never settles.

        The request may have been executed, but it is not executed later.
        """
        self._connection.abandon(handle.number)

    def cancel_handle(self, handle: Handle) -> Handle:
        """Cancel the transaction of a handle."""
        if handle.key:
            return self.cancel(key=handle.key)
        return self.cancel(transaction=handle.transaction)

    def _refused(self, key: str, refusal: RaytxError) -> Handle:
        handle = Handle(key, 0, self.cancel_handle)
        handle.settle(None, refusal)
        return handle

    def _look_up(self, name: str) -> _Used:
        saga = self.deployment.app.saga(name)
        shapes, before = self.deployment.current_input_shapes(), self._used.get(name)
        if before is not None and before.shapes == shapes:
            check = before.check
        else:
            check = FieldCheck(saga, shapes.get(name, {})) or None
        used = self._used[name] = _Used(saga, shapes, check)
        return used

    def _place_in_trace(self, traceparent: str | None) -> str:
        if traceparent is None:
            return self._current_traceparent() if self._current_traceparent is not None else ""
        problem = problem_of(traceparent)
        if problem is not None:
            raise DefiniteError(ErrorCode.INVALID_INPUT, problem)
        return str(parse(traceparent))

    def close(self) -> None:
        """Close the connection. Pending handles raise E_UNREACHABLE.

        If this is the last client of an embedded deployment, wait until the services have applied
        the decisions and the deployment has stopped.
        """
        _CLIENTS.discard(self)
        if self._connection.close():
            self.deployment.wait_for_end()
        self.deployment.detach()

    def leave_to_parent(self) -> None:
        """After a fork, make the child open its own connection when it next uses this client."""
        before = self._connection
        if isinstance(before, Connection):
            before.leave_to_parent()
        self.deployment = self.deployment.for_child_process()
        self._connection = InheritedConnection(before, self._reopen)

    def _reopen(self) -> Connection:
        connection = self._connection = open_connection(self.deployment)
        return connection


def connect(
    data: str | Path = "raytx-data",
    *,
    app: str | App | None = None,
    settings: Settings | None = None,
    address: str | None = None,
) -> Client:
    """Connect to the deployment on a data directory, or start an embedded one there.

    An embedded deployment runs in a separate process. All programs that connect share it, and it
    stops when the last one closes. The caller needs no Ray connection, and may have its own.

    Args:
        data: the data directory, or a PostgreSQL URL.
        app: the app, or its import path (`package.module:attribute`); required on the first start.
        settings: used only if this call starts the deployment. The default is the settings of the
            last start, without simulated failures.
        address: the Ray cluster to start on; by default, a private local one.

    Raises:
        DefiniteError: E_DATA_DIR, E_DATA_DIR_IN_USE, E_CONFIG, E_STORE_REFUSED.
        IndefiniteError: E_UNREACHABLE.
    """
    if module := app_module_being_loaded():
        raise DefiniteError(
            ErrorCode.CONFIG,
            f"{module} calls connect() when it is imported, but every process of the deployment "
            'imports it for its app: move that call under `if __name__ == "__main__":`',
        )
    directory, (app_path, found) = named_directory(data), named_app(app)
    until_s = time.monotonic() + END_S_MAX
    while True:
        deployment = attach_or_start(directory, app_path, found, settings, address=address)
        try:
            return Client(deployment)
        except IndefiniteError:
            # An embedded deployment stops when its last user leaves; any other may restart
            is_standalone = deployment.record.keeper
            # On a cluster another supervisor may be about to take over
            is_final = is_standalone and not deployment.record.on_cluster and deployment.serves()
            if is_final or time.monotonic() > until_s:
                raise
        if not is_standalone:
            deployment.wait_for_end()
        if deployment.place.is_shared:
            time.sleep(REJOIN_S)


def _close_all() -> None:
    for client in list(_CLIENTS):
        client.close()


def _leave_all_to_parent() -> None:
    leave_sessions_to_parent()
    for client in list(_CLIENTS):
        client.leave_to_parent()


_CLIENTS: weakref.WeakSet[Client] = weakref.WeakSet()
atexit.register(_close_all)
os.register_at_fork(after_in_child=_leave_all_to_parent)


def _current_traceparent_reader() -> Callable[[], str]:
    from raytx.orchestrator.telemetry.tracer import current_traceparent  # noqa: PLC0415 - needed with tracing only

    return current_traceparent


def _check_wait(wait_ms: int) -> None:
    if type(wait_ms) is not int or not 0 <= wait_ms <= WAIT_MS_MAX:
        raise DefiniteError(
            ErrorCode.INVALID_INPUT,
            f"wait_ms: must be a whole number from 0 to {WAIT_MS_MAX}, got {wait_ms!r}",
        )


def _encoded_request(query: str, request: Any) -> bytes:
    try:
        payload = encode_plain({} if request is None else as_python(request))
    except (TypeError, ValueError, OverflowError, RecursionError) as error:
        raise DefiniteError(
            ErrorCode.INVALID_INPUT, f"{query}: {type(error).__name__}: {error}"
        ) from None
    if len(payload) > INPUT_BYTES_MAX:
        raise DefiniteError(
            ErrorCode.TOO_LARGE,
            f"{query}: the request has {len(payload)} bytes; the limit is {INPUT_BYTES_MAX}",
        )
    return payload


def _checked_key(key: str) -> str:
    problem = check_key(key)
    if problem is not None:
        raise DefiniteError(ErrorCode.INVALID_KEY, problem)
    return key


def _checked_identity(key: str | None, transaction: str | None) -> tuple[str, str]:
    if (key is None) == (transaction is None):
        raise DefiniteError(ErrorCode.INVALID_INPUT, "give either key or transaction")
    if transaction is None:
        assert key is not None
        return _checked_key(key), ""
    if not is_id(transaction):
        raise DefiniteError(
            ErrorCode.INVALID_INPUT, "transaction: an id is 32 lower-case hexadecimal digits"
        )
    return "", transaction


def as_python(value: Any) -> Any:
    """Convert values of numpy and pandas to Python's own, without importing either library."""
    try:
        return _converted(value, {})
    except RecursionError:
        return value


def _converted(value: Any, known: dict[int, Any]) -> Any:
    if isinstance(value, (dict, list, tuple)):
        if id(value) not in known:
            # Registered first, in case the value contains itself
            known[id(value)] = value
            known[id(value)] = _converted_parts(value, known)
        return known[id(value)]
    library = type(value).__module__.partition(".")[0]
    if library == "numpy":
        return _from_numpy(value)
    return _from_pandas(value) if library == "pandas" else value


def _converted_parts(value: Any, known: dict[int, Any]) -> Any:
    is_dict = isinstance(value, dict)
    old = [*value, *value.values()] if is_dict else value
    new = [_converted(item, known) for item in old]
    if all(map(operator.is_, new, old)):
        return value
    return dict(zip(new[: len(value)], new[len(value) :], strict=True)) if is_dict else new


def _from_numpy(value: Any) -> Any:
    kind = getattr(getattr(value, "dtype", None), "kind", "")
    # Python's times have no nanoseconds: numpy would return a plain number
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
