"""The console's connection to the deployment, used to sample statuses and send actions."""

import threading
import time
from collections.abc import Sequence
from enum import StrEnum
from typing import Any, NamedTuple

import msgspec

from raytx.admin.operator import TIMEOUT_S, Operator
from raytx.app_code.user_code import describe_failure
from raytx.client.client import Client
from raytx.console.charts import ChartSample, Point, RecentMetrics
from raytx.definitions.event import Event
from raytx.deploy.connection.attachment import Deployment, attach
from raytx.errors import DefiniteError, ErrorCode, RaytxError
from raytx.patience import stretched
from raytx.storage.place import Place
from raytx.telemetry.metrics import MetricsWindow
from raytx.wire.statuses import read_statuses

SAMPLE_S = 1.0
# How long a sample waits for the slowest actor.
STATUS_S_MAX = 3.0
# The delay after a failed attempt to attach. It is long because each attempt may import the app.
RETRY_S = 5.0
# A sample older than this is considered stale.
SAMPLE_AGE_MS_MAX = 10_000


class ConnectionState(StrEnum):
    DOWN = "down"
    STARTING = "starting"
    # A deployment is running but cannot be reached.
    LOST = "lost"
    ATTACHED = "attached"


class ConnectionStatus(NamedTuple):
    """The connection's state, its start time (Unix ms), and the reason for any disconnection."""

    state: ConnectionState
    since_ms: int
    reason: str


class ConsoleConnection:
    """Stays connected to a deployment across its stops and reloads.

    All methods are thread-safe. Only the methods that send an action can block.
    """

    def __init__(self, place: Place, points: Sequence[Point] = ()) -> None:
        self.status = ConnectionStatus(ConnectionState.DOWN, _now_ms(), reason="")
        self.metrics = RecentMetrics(points)
        self._place = place
        self._deployment: Deployment | None = None
        self._closing = threading.Event()
        self._sampler = threading.Thread(target=self._run, name="console-sampler", daemon=True)

    def start(self) -> None:
        self._sampler.start()

    def close(self) -> None:
        """Stop sampling, without waiting long for a deployment that does not answer."""
        self._closing.set()
        self._sampler.join(SAMPLE_S)

    def latest(self) -> ChartSample | None:
        """Return the newest sample, unless it is stale or its deployment has gone."""
        newest = self.metrics.latest()
        is_recent = newest is not None and _now_ms() - newest.at_ms < SAMPLE_AGE_MS_MAX
        return newest if is_recent and self.status.state is ConnectionState.ATTACHED else None

    def window(self) -> MetricsWindow:
        return self.metrics.window() if self.latest() else MetricsWindow({})

    def request(self, action: str, arguments: dict[str, Any]) -> Any:
        """Call the method of `Operator` with this name, and return its result as plain data.

        Raises:
            DefiniteError: the action was refused, or the console is not attached (E_UNREACHABLE).
            IndefiniteError: the action may have been carried out.
        """
        named = dict(arguments)
        selection = [named.pop("transactions")] if "transactions" in named else []
        with self._client() as client:
            value = getattr(Operator(client), action)(*selection, **named)
        return msgspec.to_builtins(value, enc_hook=str)

    def signal(self, transaction: str, event: Event[Any], body: Any, item: str, who: str) -> None:
        """Send an event and wait until it is durable; raises the same errors as `request`."""
        with self._client() as client:
            handle = client.signal(event, body, transaction=transaction, item=item, sender=who)
            handle.answer(TIMEOUT_S)

    def _client(self) -> Client:
        """Create a client for one action, so that nothing is resent after the page responds."""
        deployment = self._deployment
        if deployment is None:
            reason = self.status.reason or "not attached to the deployment"
            raise DefiniteError(ErrorCode.UNREACHABLE, f"nothing was done: {reason}")
        return Client(deployment)

    def _run(self) -> None:
        delay_s = 0.0
        while not self._closing.wait(delay_s):
            began_s = time.monotonic()
            try:
                self._sample()
                delay_s = max(SAMPLE_S - (time.monotonic() - began_s), 0.0)
            except Exception as error:  # noqa: BLE001 - the page shows it, and sampling continues
                reason = str(error) if isinstance(error, RaytxError) else describe_failure(error)
                self._set(ConnectionState.LOST, reason)
                delay_s = RETRY_S

    def _sample(self) -> None:
        # Use `serves`, because it does not block while the database is unavailable. The actors can
        # then still be asked for their statuses, which report the outage.
        if self._deployment is None or not self._deployment.serves():
            self._attach()
        if self._deployment is not None:
            statuses = read_statuses(self._deployment.statuses(stretched(STATUS_S_MAX)))
            self.metrics.add(ChartSample(_now_ms(), statuses))

    def _attach(self) -> None:
        record = self._place.running()
        if record is None:
            self._set(ConnectionState.DOWN, f"no deployment is running on {self._place.data}")
        elif record.state != "serving":
            self._set(ConnectionState.STARTING, "the deployment is starting")
        else:
            self._set(ConnectionState.ATTACHED, "", attach(self._place.path))

    def _set(
        self, state: ConnectionState, reason: str, deployment: Deployment | None = None
    ) -> None:
        self._deployment = deployment
        since_ms = self.status.since_ms if state is self.status.state else _now_ms()
        self.status = ConnectionStatus(state, since_ms, reason)


def _now_ms() -> int:
    return time.time_ns() // 1_000_000
