"""The console's connection to the deployment, through a process that is attached to Ray."""

from __future__ import annotations

import contextlib
import itertools
import socket
import subprocess
import sys
import threading
import time
from concurrent.futures import Future
from enum import StrEnum
from typing import TYPE_CHECKING, Any, NamedTuple

from raytx.orchestrator.console.channel import Channel
from raytx.orchestrator.console.charts import MetricsWindow, RecentMetrics, Sample
from raytx.orchestrator.errors import DefiniteError, ErrorCode, IndefiniteError, RaytxError
from raytx.orchestrator.storage.place import Place

if TYPE_CHECKING:
    from collections.abc import Sequence

    from raytx.orchestrator.storage.place import DeploymentRecord

# Between looks at the data directory
POLL_S = 0.5
# Between attempts to attach
RETRY_S_MAX = 15.0
# An older sample says nothing about the present
SAMPLE_AGE_MS_MAX = 10_000
ANSWER_S_MAX = 60.0
AGENT_COMMAND = (sys.executable, "-m", "raytx.orchestrator.console.ray_agent")
_EXIT_S_MAX = 2.0


class ConnectionState(StrEnum):
    """Whether the console can reach the deployment."""

    # No deployment runs on the data directory
    DOWN = "down"
    # A deployment is starting, or the console is attaching to it
    STARTING = "starting"
    # A deployment runs and cannot be reached
    LOST = "lost"
    ATTACHED = "attached"


class ConnectionStatus(NamedTuple):
    """The state, since when (Unix ms), and the reason if the console is not attached."""

    state: ConnectionState
    since_ms: int
    reason: str


class AgentClient:
    """Follows the deployment of a data directory; thread-safe, and only `request` waits.

    Args:
        place: of the deployment.
        command: starts the agent; gets the directory and the number of its socket as arguments.

    Attributes:
        metrics: of the last minutes.
    """

    def __init__(self, place: Place, command: Sequence[str] = AGENT_COMMAND) -> None:
        self._place, self._command, self.metrics = place, command, RecentMetrics()
        self._status = ConnectionStatus(ConnectionState.DOWN, _now_ms(), "")
        self._waiting: dict[int, Future[Any]] = {}
        self._numbers = itertools.count(1)
        self._lock = threading.Lock()
        self._closing = threading.Event()
        self._process: subprocess.Popen[bytes] | None = None
        self._channel: Channel | None = None
        self._run, self._failures, self._retry_at_s, self._failure = "", 0, 0.0, ""
        self._poller = threading.Thread(target=self._poll, name="console-agent-poll", daemon=True)

    def start(self) -> None:
        """Start to follow the deployment."""
        self._poller.start()

    def close(self) -> None:
        """Stop, and end the agent."""
        self._closing.set()
        if self._poller.is_alive():
            self._poller.join()
        self._end_agent()

    @property
    def status(self) -> ConnectionStatus:
        """The present state of the connection."""
        return self._status

    def latest(self) -> Sample | None:
        """The newest sample, unless it is too old to describe the present."""
        newest = self.metrics.latest()
        is_recent = newest is not None and _now_ms() - newest.at_ms < SAMPLE_AGE_MS_MAX
        return newest if is_recent else None

    def window(self) -> MetricsWindow | None:
        """The metrics of the last seconds, unless they are too old."""
        return self.metrics.window() if self.latest() is not None else None

    def request(
        self, action: str, arguments: dict[str, Any], timeout_s: float = ANSWER_S_MAX
    ) -> Any:
        """Have the agent carry out an operator action.

        Args:
            action: its name, see `raytx.orchestrator.console.ray_agent`.
            arguments: plain data.
            timeout_s: how long to wait.

        Raises:
            DefiniteError: the action was refused; E_UNREACHABLE: the console is not attached.
                Nothing was done.
            IndefiniteError: E_UNREACHABLE, E_PENDING: no answer; the list of actions shows whether
                it was done.
        """
        future: Future[Any] = Future()
        number = next(self._numbers)
        with self._lock:
            channel = self._channel
            if channel is None or self._status.state is not ConnectionState.ATTACHED:
                raise DefiniteError(
                    ErrorCode.UNREACHABLE,
                    f"nothing was done: {self._status.reason or 'not attached to the deployment'}",
                )
            self._waiting[number] = future
        try:
            channel.send({"number": number, "action": action, "arguments": arguments})
            return future.result(timeout_s)
        except (OSError, TimeoutError) as error:
            raise IndefiniteError(
                ErrorCode.PENDING,
                f"no answer ({error or f'waited {timeout_s:g} s'}); it may have been done",
            ) from None
        finally:
            with self._lock:
                self._waiting.pop(number, None)

    def _poll(self) -> None:
        while not self._closing.wait(POLL_S):
            try:
                record = self._place.running()
            except DefiniteError as error:
                self._end_agent()
                self._set_status(ConnectionState.LOST, error.message)
                continue
            except IndefiniteError:
                # The database is away; an agent that is attached shows what the actors wait for
                continue
            self._follow(record)

    def _follow(self, record: DeploymentRecord | None) -> None:
        if record is None:
            self._end_agent()
            self._failures = 0
            self._set_status(ConnectionState.DOWN, f"no deployment runs on {self._place.data}")
        elif record.state != "serving":
            self._end_agent()
            self._set_status(ConnectionState.STARTING, "the deployment is starting")
        elif self._process is None or self._run != record.run:
            self._end_agent()
            if time.monotonic() >= self._retry_at_s:
                self._start_agent(record)
        elif self._process.poll() is not None:
            self._end_agent()
            self._failures += 1
            self._retry_at_s = time.monotonic() + min(2.0**self._failures, RETRY_S_MAX)
            self._set_status(
                ConnectionState.LOST,
                self._failure or "the connection to the deployment was lost; it is made again",
            )

    def _start_agent(self, record: DeploymentRecord) -> None:
        if self._status.state is not ConnectionState.LOST:
            self._set_status(ConnectionState.STARTING, "the console is attaching to the deployment")
        own, agents = socket.socketpair()
        with agents:
            self._process = subprocess.Popen(  # noqa: S603 - a program of raytx
                [*self._command, str(self._place.path), str(agents.fileno())],
                pass_fds=[agents.fileno()],
                stdin=subprocess.DEVNULL,
                stdout=subprocess.DEVNULL,
                start_new_session=True,
            )
        self._run, self._failure, self._channel = record.run, "", Channel(own)
        threading.Thread(
            target=self._receive, args=(self._channel,), name="console-agent-receive", daemon=True
        ).start()

    def _end_agent(self) -> None:
        process, self._process = self._process, None
        with self._lock:
            channel, self._channel = self._channel, None
        if channel is not None:
            channel.close()
        if process is not None:
            with contextlib.suppress(subprocess.TimeoutExpired):
                process.wait(_EXIT_S_MAX)
            process.kill()
            process.wait()

    def _receive(self, channel: Channel) -> None:
        for message in channel:
            if message["kind"] == "sample":
                self.metrics.add(Sample(message["at_ms"], message["statuses"]))
            elif message["kind"] == "attached":
                self._failures = 0
                self._set_status(ConnectionState.ATTACHED, "")
            elif message["kind"] == "failed":
                self._failure = f"{message['code']}: {message['message']}"
            else:
                self._answer(message)
        self._fail_waiting(channel)

    def _answer(self, message: dict[str, Any]) -> None:
        with self._lock:
            future = self._waiting.pop(message["number"], None)
        if future is None:
            return
        if "error" in message:
            future.set_exception(_error_of(message["error"]))
        else:
            future.set_result(message["value"])

    def _fail_waiting(self, channel: Channel) -> None:
        with self._lock:
            if self._channel not in (channel, None):
                # The next agent already serves the requests that wait now
                return
            waiting, self._waiting = self._waiting, {}
        for future in waiting.values():
            future.set_exception(
                IndefiniteError(
                    ErrorCode.UNREACHABLE,
                    "the connection was lost before the answer arrived; it may have been done",
                )
            )

    def _set_status(self, state: ConnectionState, reason: str) -> None:
        with self._lock:
            since_ms = self._status.since_ms if state is self._status.state else _now_ms()
            self._status = ConnectionStatus(state, since_ms, reason)


def _error_of(message: dict[str, Any]) -> RaytxError:
    kind = DefiniteError if message["definite"] else IndefiniteError
    return kind(message["code"], message["message"])


def _now_ms() -> int:
    return time.time_ns() // 1_000_000
