"""The copy of a client that Ray passes to a task or an actor.

Only the data location travels. The copy reads the deployment's address and token there, and takes a
database's password from its own environment. It does not import the app.
"""

# ruff: noqa: SLF001 - a copy borrows the connection of another client

import decimal
import threading
from typing import Any

from raytx.client.client import Client
from raytx.client.connection import Connection
from raytx.client.open_clients import CLIENTS
from raytx.client.outbox import Outbox
from raytx.deploy.connection.attachment import Deployment, join_running
from raytx.errors import DefiniteError, ErrorCode
from raytx.hazards.rules import DEFAULT_RULES, HazardRules
from raytx.lending.concurrency.forks import after_fork
from raytx.storage.engines import place_at


def reduce_client(client: Client) -> tuple[Any, ...]:
    return ClientCopy, (client.deployment.place.data,)


class ClientCopy(Client):
    """Connects at its first use, through the connection that all copies in its process share.

    Closing a copy only hands over its requests. The copy stays usable, because Ray unpickles a
    function once and then calls it many times.
    """

    def __init__(self, data: str) -> None:
        self._data = data
        self._used = {}
        self._named_flows = {}
        self._outbox = Outbox()
        self._hands_over = True
        self._closed = threading.Event()
        CLIENTS.add(self)

    def __getattr__(self, name: str) -> Any:
        if name in ("deployment", "_connection", "_current_traceparent"):
            return getattr(_SHARED.client(self._data), name)
        raise AttributeError(f"'Client' object has no attribute {name!r}")

    def __reduce__(self) -> tuple[Any, ...]:
        return ClientCopy, (self._data,)

    def __repr__(self) -> str:
        return f"Client(data={self._data!r})"

    def __del__(self) -> None:
        self._report()

    def leave_to_parent(self) -> None:
        self._outbox = Outbox()
        self._closed = threading.Event()

    def _opened(self) -> Connection | None:
        shared = _SHARED.clients.get(self._data)
        return None if shared is None else shared._opened()

    def _rules(self) -> HazardRules:
        shared = _SHARED.clients.get(self._data)
        return DEFAULT_RULES if shared is None else shared._rules()

    def _end(self) -> None:
        """Leave the connection to the other copies."""


class _SharedClients:
    def __init__(self) -> None:
        self.reset()

    def reset(self) -> None:
        self.clients: dict[str, Client] = {}
        self._lock = threading.Lock()

    def client(self, data: str) -> Client:
        client = self.clients.get(data)
        if client is not None and not client._connection.has_failed:
            return client
        with self._lock, decimal.localcontext():
            if self.clients.get(data) is client:
                if client is not None:
                    client._close_and_log()
                self.clients[data] = Client(_join(data))
            return self.clients[data]


def _join(data: str) -> Deployment:
    place = place_at(data)
    if not place.path.exists():
        raise DefiniteError(
            ErrorCode.DATA_DIR,
            f"this client's data directory {data} does not exist on this machine: run the task on "
            "the deployment's machine, or keep the data in PostgreSQL",
        )
    deployment = join_running(place, None)
    # An idle worker must not keep an embedded deployment running. An in-process deployment ends
    # with its own program anyway, and then fails the requests of its users.
    deployment.used = deployment.record.in_process
    deployment.use_decimals()
    return deployment


_SHARED = _SharedClients()
after_fork(_SHARED.reset)
