"""The event log: one JSON line per event in `DIR/logs/<role>-<pid>.jsonl`, and one on stderr.

Each raytx process configures the event log at startup, never at import. An event below the
configured level costs one comparison. All text passes through `redact`, so that secrets are not
written.

Under `raytx up --foreground`, the processes also send events to that command.

An in-process deployment must leave its program's logging alone, so it writes to an `EventSink`.
The actors of `raytx up --in-process` share their process's own sinks, through a `ProcessSink`.
"""

from __future__ import annotations

import contextlib
import logging
import os
import re
import socket
import sys
from collections.abc import Callable, Iterator, Mapping
from contextlib import suppress
from contextvars import Context, ContextVar
from datetime import UTC, datetime
from functools import partial
from io import TextIOWrapper
from logging.handlers import RotatingFileHandler
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final, NamedTuple, Protocol, Self

import msgspec
import psutil
from loguru import logger

from raytx.app_code import handler_log
from raytx.app_code.flow_log import FLOW_LINES
from raytx.telemetry.error_reports import ErrorReports, hide_from_sentry
from raytx.values.redaction import redact

if TYPE_CHECKING:
    from loguru import Message, Record

    from raytx.definitions.settings import LogLevel

# The role of a supervisor in the event log.
SUPERVISOR: Final = "keeper"
FILE_BYTES_MAX = 50 * 1024 * 1024
FILES_KEPT = 5
# The files of a `TrafficLog` begin with this. No role has a dot in its name.
TRAFFIC_PREFIX: Final = "traffic."
# A search for tracebacks reads at most this many bytes from the end of each file. The next constant
# limits the total.
FILE_READ_BYTES_MAX = 16 * 1024 * 1024
READ_BYTES_MAX = 64 * 1024 * 1024
_LEVELS = {"DEBUG": 10, "INFO": 20, "WARNING": 30, "ERROR": 40, "CRITICAL": 50}
_OFF = 100
# The fields of every line. Another field with one of these names gets a trailing underscore.
_DEFAULTS = {"transaction": "", "service": "", "step": "", "status": "", "attempt": 0, "code": ""}
_HEAD = ("time", "level", "role", "pid")
_FIXED = frozenset({*_HEAD, "event", *_DEFAULTS})
# The key under which a line names its actor, if that is not the role of its process.
_ROLE = "raytx_role"
# The text that remains of each field of an event that is too large for a packet.
_CLIPPED_CHARS = 4_000
# `diagnose` would write the values of variables, which may be secrets.
_add_sink = partial(logger.add, backtrace=False, diagnose=False)


# All events, grouped by the highest level at which they are logged. The manual's list is generated
# from this table.
EVENTS: Final = {
    "CRITICAL": {
        "unknown_to_log": "a service has a prepared step that the log does not know; stop the "
        "deployment, and check whether the log is an old copy or another deployment's",
        "fenced_by_foreign_epoch": "a service has seen a higher epoch than the log has issued; "
        "stop the deployment, and check the log as for `unknown_to_log`",
        "history_cut": "PostgreSQL lost confirmed commits in a failover or restore",
        "stuck": "a process made no progress for `stuck_after_ms`, and restarts",
        "crashed": "a shard or the log restarts after an unexpected exception",
    },
    "ERROR": {
        "flow_failed": "a flow's function raised an unexpected exception or broke a rule",
        "parked": "a step needs an operator; `rule` names the rule that has parked it",
        "tick_failed": "a schedule cannot start its tick; only a warning if the cause is temporary",
        "quarantined": "a step or query keeps crashing or hanging its service, so it is refused",
        "violation": "a message contradicts the ledger",
        "refused": "an actor cannot start serving; `code` and `message` say why",
        "store_refused": "a database is missing, damaged or an older copy",
        "store_unavailable": "a database is temporarily unavailable",
        "disk_full": "new transactions are rejected until the disk has space",
        "builder_failed": "the `request` function of a `Saga`'s step raised an exception",
        "handler_failed": "a service's code raised an exception",
        "database_warning": "the code or the settings of a DatabaseService have a fault, such as a "
        "write that an abort would not undo",
        "unknown_step": "a shard received a reply for an unknown step",
        "call_failed": "an actor's method raised an exception",
        "connection_broken": "one raytx process could not read another's reply",
        "tracing_failed": "a process stopped tracing because OpenTelemetry raised an exception",
        "client_failed": "a client failed internally; its callers get `E_UNREACHABLE`",
        "actor_moved": "an actor moved to a node that can reach the database",
        "actor_replaced": "raytx replaced an actor that Ray did not restart",
        "actor_frozen": "an actor's process was silent for `stuck_after_ms`, and is replaced",
        "repair_failed": "raytx could not replace such an actor, and keeps trying",
        "late_rollback_failed": "the repeat of a finished rollback has been given up",
        "head_lost": "Ray's own processes or sockets are gone, so the deployment restarts",
        "replica_lost": "an instance exits because it has lost its lease, its Ray or an actor, or "
        "because the app's code blocks its process",
        "replica_unfit": "an instance cannot take over: its code fails the deploy check, it cannot "
        "log in, or it does not reach a service that the active instance reaches",
        "start_failed": "a deployment did not start",
        "fatal": "a process exits because of a disk or database error, or `raytx up --in-process` "
        "because it cannot restart an actor",
    },
    "WARNING": {
        "worker_lost": "one of a service's `workers` processes does not answer, so its open "
        "transactions run again",
        "store_restarted": "an instance has noticed that PostgreSQL has restarted or failed over",
        "unreached": "a service does not reach its database, or a standby does not reach a "
        "service's database or web app",
        "reached": "a service reaches its database again",
        "lines_dropped": "the output of a deployment in the foreground was not read in time",
        "restarting": "the deployment starts again after a crash",
        "undo_lacks_field": "a subflow's `undo` ignores a field of the value that `do` returned",
        "restore_noticed": "raytx has found evidence that its data is an older copy",
        "restored": "the deployment has started from a backup",
        "paused": "an operator has paused a flow or a service",
        "resumed": "an operator has ended a pause",
        "pinned": "an operator has sent a flow's new transactions to one version",
        "unpinned": "an operator has ended a pin",
        "sales_resumed": "new orders run again after a loss of commits",
        "loss_closed": "an operator has run `raytx reconcile --close`",
        "breaker_opened": "a service is unresponsive, so transactions that need it are rejected",
        "provider_breaker_opened": "a service's provider is unresponsive, so transactions that "
        "need it abort",
        "no_quarantine": "a service cannot create a file that it needs to quarantine steps that "
        "crash it",
        "service_lost": "a call to a service failed",
        "reconnected": "a silent connection to an actor was replaced",
        "in_doubt": "prepared steps have no decision, as another step fails or a shard is late",
        "owner_unreachable": "a service cannot reach a shard to ask for a decision",
        "superseded": "a process exits because another has taken over",
        "suspected": "the code of this step or query was running when its process crashed",
        "stop_overdue": "`raytx up --in-process` exits, although its stop has not finished",
        "stop_hurried": "a repeated stop signal has cut the stop of `raytx up --in-process` short",
        "ask_failed": "an external call failed",
        "threads_busy": "external calls are waiting for the threads of `asyncio.to_thread`",
        "call_hangs": "the thread of an external call has outlasted `call_ms_max`",
        "thread_outlives_step": "the thread of a prepare may outlast its step's last rollback",
        "faults_switched": "a program has switched a service's simulated faults",
        "fault_began": "a rehearsed fault with an end time has begun",
        "fault_ended": "such a fault has ended",
        "reload_failed": "the new code was refused or failed to start",
        "dashboard_failed": "Ray's dashboard did not start; nothing else depends on it",
        "purge_failed": "old rows could not be deleted",
        "metrics_failed": "metrics could not be sent to Ray; logged once",
        "checkpoint_held": "a long-running reader is making a write-ahead log grow",
        "converting": "data from an older version of raytx is about to be converted",
        "files_rescued": "files that were written into a removed release have been moved aside",
        "exposed": "a warning from the deployment's start, such as that Ray is reachable without "
        "a token; see `message`",
        "indirect": "calls to an actor temporarily go through Ray instead of a direct connection",
        "not_listening": "an actor temporarily accepts no connections",
        "connection_refused": "an invalid connection was closed; logged for the 1st, 10th, "
        "100th, ... per reason",
    },
    "INFO": {
        "standing_by": "an instance waits for the lease",
        "taking_over": "an instance has taken the lease",
        "sessions_ended": "an instance has ended the database sessions of one whose lease expired",
        "sessions_kept": "an instance could not end those sessions",
        "replica_starved": "an instance has taken over, but a service has no connection for flows",
        "stepping_down": "the active instance is stopping",
        "inherited": "an instance has a setting from an earlier run, and not from its command line",
        "not_inherited": "with `--no-inherit`, a setting of an earlier run is back at its default",
        "connection_silent": "a connection that would never have answered was given up",
        "connections_short": "a service runs fewer flows at once, for lack of connections",
        "login_refused": "a service cannot open new connections, and keeps those that it has",
        "store_available": "an instance reaches PostgreSQL again",
        "printed": "text that a deployment in the foreground has written to stderr",
        "votes_left": "the deployment is stopping, and rows in a service's own database may stay "
        "locked until the next start or `raytx settle`",
        "draining": "a shard rejects new transactions, because it is about to stop",
        "breaker_closed": "a service is responding again",
        "provider_breaker_closed": "a service's provider is responding again",
        "migrated": "data from an older version of raytx, or a service's state, was migrated",
        "migrating": "the progress of a state migration",
        "erased": "an erasure by `raytx forget` is complete",
        "erasure_blocked": "an erasure has to wait, and says for what",
        "room_again": "the disk has space again",
        "serving": "a process is ready",
        "reloading": "the deployment is starting new code beside the old",
        "recovered": "a shard has recovered its open transactions",
        "partitions_taken": "a shard owns partitions under a new epoch",
        "aborted": "a transaction was aborted",
        "ended": "a transaction has ended at all of its services",
        "rolled_back": "a service has undone a step",
        "busy": "how many steps a service has handled in the last few seconds",
        "ran_again": "a transaction runs again by `rule`; logged once for each rule, and whenever "
        "calls are replaced",
        "web_requests": "a step has sent requests to a WebService; `raytx show` lists them",
        "stopped": "a deployment has stopped",
    },
    "DEBUG": {
        "step": "a service replied",
        "outcome": "an outcome was returned to a caller",
        "restarted": "a transaction runs its steps again after a lock conflict",
        "retry": "a step is being retried",
        "attempt_timeout": "an attempt timed out",
    },
}

# The environment variable with the name of the command's abstract socket.
OUTPUT_SOCKET: Final = "RAYTX_OUTPUT_SOCKET"
# Each packet is one event in JSON. Linux refuses packets above a socket's buffer, 208 KiB.
PACKET_BYTES_MAX: Final = 128 * 1024
# The command reads at once, whatever happens to its output, so only a frozen one takes this long.
_SEND_S_MAX: Final = 0.2


class EventLink(Protocol):
    def send(self, packet: bytes) -> None: ...


class OutputLink:
    def __init__(self, connected: socket.socket) -> None:
        self._socket = connected

    @classmethod
    def open(cls) -> Self | None:
        """Connect, or return None if this process does not belong to such a command."""
        if not (name := os.environ.get(OUTPUT_SOCKET)):
            return None
        sock = socket.socket(socket.AF_UNIX, socket.SOCK_SEQPACKET)
        sock.settimeout(_SEND_S_MAX)
        with suppress(OSError):
            sock.connect(f"\0{name}")
            return cls(sock)
        sock.close()
        return None

    def send(self, packet: bytes) -> None:
        """Send an event or drop it. After a drop, nothing waits until the command reads again."""
        with suppress(OSError):
            try:
                self._socket.send(packet, socket.MSG_NOSIGNAL)
            except OSError:
                self._socket.settimeout(0)
            else:
                self._socket.settimeout(_SEND_S_MAX)

    def close(self) -> None:
        self._socket.close()


class _Sinks:
    # The lowest level that is written. Nothing is written until logging is configured.
    threshold = _OFF
    role = ""
    handlers: tuple[int, ...] = ()
    link: EventLink | None = None


class ActorEvents(Protocol):
    """Takes the events of the actors that share a process, from the level `threshold` upwards."""

    threshold: int

    def write(self, role: str, level: str, fields: dict[str, Any]) -> None: ...

    def take_flow_line(self, role: str, record: Record) -> None: ...


class ProcessSink:
    """Writes events to the sinks of `configure_logging`, each under the role of its actor.

    Attributes:
        errors: if set, it gets the warnings and errors too, whatever the log level.
    """

    def __init__(self) -> None:
        self._lowest = _Sinks.threshold
        self.threshold = min(self._lowest, logging.WARNING)
        self.errors: ErrorReports | None = None

    def write(self, role: str, level: str, fields: dict[str, Any]) -> None:
        if _LEVELS[level] >= self._lowest:
            hide_from_sentry(__name__)
            logger.bind(raytx=fields, **{_ROLE: role}).log(level, fields["event"])
        if self.errors is not None:
            self.errors.note(level, fields)

    def take_flow_line(self, role: str, record: Record) -> None:
        record["extra"][_ROLE] = role


class EventSink:
    """Writes events to a file of the event log, and warnings and errors to the logger "raytx".

    The file also gets a copy of the lines that the deployment's handlers write with loguru.
    """

    def __init__(self, directory: Path, level: LogLevel) -> None:
        self.threshold = _LEVELS.get(level.value, _OFF)
        if self.threshold != _OFF:
            directory.mkdir(mode=0o700, parents=True, exist_ok=True)
            drop_old_files(_IN_PROCESS, directory, "jsonl")
        path = directory / f"{_IN_PROCESS}-{os.getpid()}.jsonl"
        self._file = _PrivateFile(path, "a", FILE_BYTES_MAX, FILES_KEPT, delay=True)
        self._file.namer = lambda name: re.sub(r"\.jsonl(\.\d+)$", r"\1.jsonl", name)
        handler_log.mark_standard_records()
        self._handler = _add_sink(
            self._write_handler_line, level=self.threshold, format="", filter=self._is_of_handler
        )

    def write(self, role: str, level: str, fields: dict[str, Any]) -> None:
        self._write_line(role, level, fields)
        if _LEVELS[level] >= logging.WARNING:
            trace = f"\n{fields['traceback']}" if fields.get("traceback") else ""
            text = " ".join([role, *_words_of({**fields, "traceback": ""})])
            tell_program(_LEVELS[level], "%s%s", text, trace)

    def take_flow_line(self, role: str, record: Record) -> None:
        """Write a line of `Tx.log`, and redact it before it reaches the program's own sinks."""
        fields = _fields_of(record)
        if record["level"].no >= self.threshold:
            self._write_line(role, record["level"].name, fields)
        words = [f"{name}={fields[name]}" for name in ("transaction", "error") if name in fields]
        # Drop the exception, because loguru would show the values of the flow's variables.
        record["message"] = " ".join([fields["message"], *words])
        record["exception"] = None
        record["extra"].update(redact(record["extra"]))

    def close(self) -> None:
        self.threshold = _OFF
        # The program may have removed all of loguru's sinks.
        with suppress(ValueError):
            logger.remove(self._handler)
        self._file.close()

    def _is_of_handler(self, _: Record) -> bool:
        redirected = _REDIRECTED.get()
        return bool(redirected and redirected[0] is self and handler_log.current_step())

    def _write_handler_line(self, message: Message) -> None:
        fields = _fields_of(message.record)
        self._write_line(fields["service"], message.record["level"].name, fields)

    def _write_line(self, role: str, level: str, fields: dict[str, Any]) -> None:
        line = msgspec.json.encode(_head(role, level, datetime.now(UTC)) | fields).decode()
        # Make the record directly, because the program may have replaced the record factory.
        record = logging.LogRecord(
            name="", level=0, pathname="", lineno=0, msg=line, args=None, exc_info=None
        )
        self._file.handle(record)


class _PrivateFile(RotatingFileHandler):
    def _open(self) -> TextIOWrapper:
        return open(self.baseFilename, "a", encoding="utf-8", opener=partial(os.open, mode=0o600))


_IN_PROCESS = "in-process"
# The sink and role of the current context. If this is None, events go to the process's own sinks.
_REDIRECTED: ContextVar[tuple[ActorEvents, str] | None] = ContextVar("events", default=None)


def send_events_to(sink: ActorEvents, role: str) -> None:
    """Redirect the events of the current context, and of the contexts that are copied from it."""
    _REDIRECTED.set((sink, role))
    FLOW_LINES.set(partial(sink.take_flow_line, role))


def tell_program(level: int, text: str, *arguments: object, exc_info: bool = False) -> None:
    """Log to the standard logger "raytx", whatever the program's filters and handlers raise."""
    with contextlib.suppress(Exception, SystemExit):
        logging.getLogger("raytx").log(level, text, *arguments, exc_info=exc_info, stacklevel=2)


def configure_logging(
    role: str,
    data_dir: Path | None,
    level: LogLevel,
    *,
    stderr: bool = True,
    link: EventLink | None = None,
) -> None:
    """Send this process's events to stderr and, if given, to a file (mode 0600) in `data_dir`.

    Under `raytx up --foreground`, that command gets the supervisor's events instead of stderr, and
    an actor's warnings and errors in addition to it. The command itself passes its own `link`.

    A second call replaces the first. Raises OSError if the file cannot be created.
    """
    _remove_handlers()
    handlers = []
    on = level.value in _LEVELS
    _Sinks.link = link or OutputLink.open()
    if on and _Sinks.link:
        lowest = _LEVELS[level.value if role == SUPERVISOR else "WARNING"]
        handlers.append(_add_sink(_to_link, level=max(lowest, _LEVELS[level.value]), format=""))
    if on and stderr and not (_Sinks.link and role == SUPERVISOR):
        handlers.append(_add_sink(sys.stderr, level=level.value, format=_as_text))
    if on and data_dir is not None:
        handlers.append(_add_file(role, data_dir / "logs", level))
    handler_log.mark_standard_records()
    _Sinks.handlers = tuple(handlers)
    _Sinks.role = role
    _Sinks.threshold = _LEVELS[level.value] if handlers else _OFF


def redact_user_lines() -> None:
    """Redact the log lines of user code and write them to stderr, without raytx's own events.

    Commands such as `raytx test` run handlers in their own process, and handlers may use loguru.
    """
    _remove_handlers()
    handler = _add_sink(_to_stderr, level="INFO", format=_as_text)
    _Sinks.role = "client"
    _Sinks.handlers = (handler,)
    _Sinks.threshold = _OFF


def debug_enabled() -> bool:
    """Return whether DEBUG events are written; check this before computing their fields."""
    redirected = _REDIRECTED.get()
    return (redirected[0] if redirected else _Sinks).threshold <= _LEVELS["DEBUG"]


def log_event(
    event: str,
    *,
    level: str = "INFO",
    transaction: str = "",
    service: str = "",
    step: str = "",
    status: str = "",
    attempt: int = 0,
    code: str = "",
    **fields: Any,
) -> None:
    """Write one of the `EVENTS`, such as `log_event("aborted", transaction=id, code=code)`.

    Extra `fields` must be JSON-serialisable. By convention, `message` holds text for people.
    """
    redirected = _REDIRECTED.get()
    if _LEVELS[level] < (redirected[0] if redirected else _Sinks).threshold:
        return
    known = {
        "event": event,
        "transaction": transaction,
        "service": service,
        "step": step,
        "status": status,
        "attempt": attempt,
        "code": redact(code),
    }
    extra = {
        name if name not in _FIXED else f"{name}_": redact(value, name)
        for name, value in fields.items()
    }
    if redirected:
        sink, role = redirected
        sink.write(role, level, {**known, **extra})
    else:
        logger.opt(depth=1).bind(raytx={**known, **extra}).log(level, event)


def silence_reporter() -> Callable[[str], None]:
    """Return a function with which another thread logs a silent connection for this actor."""
    context = Context()
    context.run(_REDIRECTED.set, _REDIRECTED.get())
    return lambda text: context.copy().run(
        log_event, "connection_silent", level="WARNING", message=text
    )


def make_event(role: str, level: str, event: str, message: str) -> dict[str, Any]:
    """Return all fields of a line that has only a message."""
    return empty_event(role, level, event) | {"message": redact(message)}


def empty_event(role: str, level: str, event: str) -> dict[str, Any]:
    """Return the fields that every line has."""
    return {**_head(role, level, datetime.now(UTC)), "event": event, **_DEFAULTS}


def text_of_event(event: Mapping[str, Any]) -> str:
    """Format the fields of a line for people. Its later lines are indented, so none looks new."""
    fields = {name: value for name, value in event.items() if name not in _HEAD}
    words = [event["time"], f"{event['level']:<7}", event["role"], *_words_of(fields)]
    return " ".join(words).rstrip().replace("\n", "\n    ")


def relay_printed(text: str) -> None:
    """Send text from this process's stderr to `raytx up --foreground`, if it runs under one."""
    if _Sinks.link is not None:
        _send(_Sinks.link, make_event(_Sinks.role, "INFO", "printed", text))


def _remove_handlers() -> None:
    link = _Sinks.link
    _Sinks.link = None
    if isinstance(link, OutputLink):
        link.close()
    # Handler 0 is loguru's default, which writes to stderr.
    for handler in (*_Sinks.handlers, 0):
        with contextlib.suppress(ValueError):
            logger.remove(handler)


def _fields_of(record: Record) -> dict[str, Any]:
    """Return an event's fields; a line logged by user code becomes the event "log"."""
    own = record["extra"].get("raytx")
    if isinstance(own, dict):
        return own
    fields = {"event": "log", **_DEFAULTS, "message": redact(record["message"])}
    for name in handler_log.FIELDS:
        if isinstance(value := record["extra"].get(name), str):
            fields[name] = redact(value)
    failure = record["exception"]
    if failure is not None and failure.type is not None:
        fields["error"] = redact(f"{failure.type.__name__}: {failure.value}")
    return fields


def _head(role: str, level: str, time: datetime) -> dict[str, Any]:
    return {"time": _iso(time), "level": level, "role": role, "pid": os.getpid()}


def _event_of(record: Record) -> dict[str, Any]:
    role = record["extra"].get(_ROLE, _Sinks.role)
    return _head(role, record["level"].name, record["time"]) | _fields_of(record)


def _as_json(record: Record) -> str:
    record["extra"]["raytx_json"] = msgspec.json.encode(_event_of(record)).decode()
    return "{extra[raytx_json]}\n"


def _as_text(record: Record) -> str:
    record["extra"]["raytx_text"] = text_of_event(_event_of(record))
    return "{extra[raytx_text]}\n"


def _words_of(fields: dict[str, Any]) -> Iterator[str]:
    yield fields["event"]
    for name, value in fields.items():
        if name != "event" and value not in ("", 0, None):
            yield f"{name}={value}"


def _to_stderr(line: str) -> None:
    # `sys.stderr` is looked up for every line, since a progress bar may replace it.
    sys.stderr.write(line)


def _to_link(message: Message) -> None:
    record = message.record
    is_of_actor = record["extra"].get(_ROLE, SUPERVISOR) != SUPERVISOR
    if _Sinks.link is not None and not (is_of_actor and record["level"].no < logging.WARNING):
        _send(_Sinks.link, _event_of(record))


def _send(link: EventLink, event: dict[str, Any]) -> None:
    packet = msgspec.json.encode(event)
    if len(packet) > PACKET_BYTES_MAX:
        packet = msgspec.json.encode({name: _ends_of(value) for name, value in event.items()})
    link.send(packet)


def _ends_of(value: object) -> object:
    """Shorten a value in the middle, since a traceback ends with its exception."""
    text = str(value)
    half = _CLIPPED_CHARS // 2
    return f"{text[:half]} ... {text[-half:]}" if len(text) > _CLIPPED_CHARS else value


def _add_file(role: str, directory: Path, level: LogLevel) -> int:
    directory.mkdir(mode=0o700, parents=True, exist_ok=True)
    drop_old_files(role, directory, "jsonl")
    return _add_sink(
        # loguru treats the path as a format string.
        str(directory / f"{role}-{os.getpid()}.jsonl").replace("{", "{{").replace("}", "}}"),
        level=level.value,
        format=_as_json,
        rotation=FILE_BYTES_MAX,
        retention=FILES_KEPT,
        opener=partial(os.open, mode=0o600),
    )


def drop_old_files(role: str, directory: Path, suffix: str) -> None:
    """Delete the oldest files of a role's exited processes, as every restart starts a new file."""
    own = re.compile(rf"{re.escape(role)}-(\d+)(?:\..+)?\.{suffix}")
    old = []
    for path in directory.iterdir():
        match = own.fullmatch(path.name)
        if match is not None and not psutil.pid_exists(int(match.group(1))):
            old.append((path.stat().st_mtime_ns, path))
    for _, path in sorted(old, reverse=True)[FILES_KEPT - 1 :]:
        path.unlink(missing_ok=True)


def iso(at_ms: int) -> str:
    """Format Unix ms as ISO 8601 in UTC; 0 becomes ""."""
    return _iso(datetime.fromtimestamp(at_ms / 1000, UTC)) if at_ms else ""


def _iso(time: datetime) -> str:
    return time.astimezone(UTC).isoformat(timespec="milliseconds").replace("+00:00", "Z")


class Traceback(NamedTuple):
    """The last failure of a step, with the text as redacted by the event log."""

    step: str
    attempt: int
    at_ms: int
    text: str

    @property
    def error(self) -> str:
        """The exception's type and message: the first line after the last source line."""
        lines = self.text.splitlines()
        source = [number for number, line in enumerate(lines) if line.startswith("  ")]
        rest = lines[source[-1] + 1 :] if source else lines
        return rest[0] if rest else ""


class LoggedRequests(msgspec.Struct):
    """The requests of one envelope to a web service. `status` is the envelope's outcome."""

    time: datetime
    transaction: str
    service: str
    step: str
    status: str
    attempt: int
    requests: list[str]


class LoggedRule(msgspec.Struct):
    """An event that names the rule by which a transaction has run again or was parked."""

    time: datetime
    transaction: str
    event: str
    rule: str


class _Event(msgspec.Struct):
    time: datetime
    transaction: str
    step: str
    attempt: int
    traceback: str = ""
    event: str = ""
    message: str = ""


def newest_tracebacks(logs: Path, transaction: str, began_ms: int) -> list[Traceback]:
    newest: dict[str, Traceback] = {}
    for attempt in failed_attempts(logs, transaction, began_ms, needs_traceback=True):
        newest[attempt.step] = max(
            attempt, newest.get(attempt.step, attempt), key=lambda found: found.at_ms
        )
    return sorted(newest.values(), key=lambda failure: failure.at_ms, reverse=True)


def failed_attempts(
    logs: Path, transaction: str, began_ms: int, *, needs_traceback: bool = False
) -> Iterator[Traceback]:
    """Yield a transaction's logged failures. An external call may have only a message as text."""
    for text in _file_ends(logs, began_ms):
        for line in _lines_with(text, transaction.encode()):
            if b'"traceback"' not in line and b'"ask_failed"' not in line:
                continue
            try:
                event = msgspec.json.decode(line, type=_Event)
            except msgspec.DecodeError:
                # The first line may be incomplete, because only the end of the file was read.
                continue
            is_wanted = event.traceback or (event.event == "ask_failed" and not needs_traceback)
            if event.transaction == transaction and is_wanted:
                at_ms = round(event.time.timestamp() * 1_000)
                yield Traceback(event.step, event.attempt, at_ms, event.traceback or event.message)


def web_requests(logs: Path, transaction: str, began_ms: int) -> Iterator[LoggedRequests]:
    return _events_of(LoggedRequests, logs, transaction, began_ms)


def logged_rules(logs: Path, transaction: str, began_ms: int) -> Iterator[LoggedRule]:
    return _events_of(LoggedRule, logs, transaction, began_ms)


def _events_of[Logged: (LoggedRequests, LoggedRule)](
    kind: type[Logged], logs: Path, transaction: str, began_ms: int
) -> Iterator[Logged]:
    for text in _file_ends(logs, began_ms):
        for line in _lines_with(text, transaction.encode()):
            # Other events lack a field, and the first line may be incomplete.
            with contextlib.suppress(msgspec.DecodeError):
                event = msgspec.json.decode(line, type=kind)
                if event.transaction == transaction:
                    yield event


def _lines_with(text: bytes, word: bytes) -> Iterator[bytes]:
    at = text.find(word)
    while at >= 0:
        end = text.find(b"\n", at)
        end = len(text) if end < 0 else end
        yield text[text.rfind(b"\n", 0, at) + 1 : end]
        at = text.find(word, end)


def _file_ends(logs: Path, began_ms: int) -> Iterator[bytes]:
    files = []
    for path in logs.glob("*.jsonl"):
        if path.name.startswith(TRAFFIC_PREFIX):
            continue
        # The log's rotation may delete a file at any time.
        with contextlib.suppress(FileNotFoundError):
            found = path.stat()
            if found.st_mtime_ns >= began_ms * 1_000_000:
                files.append((found.st_mtime_ns, found.st_size, path))
    left = READ_BYTES_MAX
    for _, size, path in sorted(files, reverse=True):
        if left <= 0:
            return
        length = min(size, FILE_READ_BYTES_MAX, left)
        left -= length
        with contextlib.suppress(FileNotFoundError), path.open("rb") as file:
            file.seek(size - length)
            yield file.read(length)
