"""The history of a run: every request of a client and its outcome, one JSON line per event.

`raytx.loadgen.checker` checks the history later. Every submit, lookup or cancel is a separate
operation, even a retry with the same key. The last event of an operation is one of these:

- ok: the transaction committed;
- fail: the request had no effect. An aborted request has a transaction id, and a request that was
  refused before it began has none;
- unknown: the client got no outcome. An operation without a last event is unknown, too, so a driver
  may be killed at any time.

Each driver process writes a file of its own; the files of several processes are read as one
history.
"""

import itertools
import threading
import time
from collections.abc import Callable, Container, Iterable, Iterator, Mapping
from contextlib import contextmanager
from enum import StrEnum
from functools import partial
from pathlib import Path
from sys import intern
from typing import Any, Self

import msgspec

from raytx.checkers.serial_replay import QueryAnswer
from raytx.client.client import Client
from raytx.client.handle import Handle
from raytx.errors import DefiniteError, RaytxError, invalid_input
from raytx.loadgen.clients.loop import Pending
from raytx.loadgen.workloads.workload import Answer

HISTORY_SCHEMA = 1
# This leaves room for the largest input and results of a transaction.
LINE_BYTES_MAX = 64 * 1024 * 1024
BUFFERED_LINES_MAX = 512
FLUSH_US = 500_000
# The input field that the checker compares with the log.
CHECKED_FIELD = "amount_minor"


class ClientCall(StrEnum):
    SUBMIT = "submit"
    LOOKUP = "lookup"
    CANCEL = "cancel"
    # This call sends an event to a flow. Its result is ok if the event was accepted.
    SIGNAL = "signal"


class HistoryLine(msgspec.Struct, tag_field="type", omit_defaults=True, gc=False):
    """One line of a history, with its time by the monotonic clock (µs) and as Unix time (ms)."""

    mono_us: int
    wall_ms: int


class Opened(HistoryLine, tag="opened", kw_only=True, gc=False):
    """The first line that a process writes.

    Operations that an earlier process left open in the same file stay unknown.
    """

    process: str
    schema: int = HISTORY_SCHEMA


class Closed(HistoryLine, tag="closed", gc=False):
    """The last line of a process that exited normally. It shows that no event is missing."""


class Invoke(HistoryLine, tag="invoke", kw_only=True, gc=False):
    """A request is about to be sent; `asked` holds the integers that the checker compares."""

    number: int
    key: str
    call: ClientCall = ClientCall.SUBMIT
    saga: str = ""
    asked: dict[str, int] = {}
    # Like `Ok.results`, the input is recorded only if the checker relies on what the callers
    # observed.
    input: Any = None


class Ok(HistoryLine, tag="ok", kw_only=True, gc=False):
    number: int
    transaction: str
    results: dict[str, Any] | None = None


class Failed(HistoryLine, tag="fail", kw_only=True, gc=False):
    """The request had no effect.

    If `transaction` is set, that transaction aborted. Otherwise the request was refused.
    """

    number: int
    code: str
    transaction: str = ""


class Unknown(HistoryLine, tag="unknown", kw_only=True, gc=False):
    number: int
    code: str = ""


class Read(HistoryLine, tag="read", kw_only=True):
    """One snapshot of one service's database, taken while its owner was running.

    Attributes:
        held: the units (or minor units) that prepared rows hold, by transaction and by SKU (or
            account).
        books: the stock or the balances.
        phases: the state of each order, or an empty string for an order that does not exist.
    """

    service: str
    held: dict[str, dict[str, int]] = {}
    books: dict[str, dict[str, int]] = {}
    phases: dict[str, str] = {}


class SnapshotRead(HistoryLine, tag="snapshot", kw_only=True):
    """The answers and the log position of a `client.snapshot` call that began at `began_us`."""

    began_us: int
    sequence: int
    answers: list[QueryAnswer]


class Note(HistoryLine, tag="note", kw_only=True):
    """An event during the run, such as a kill, a recovery, a heal or a measurement."""

    what: str
    about: str = ""
    values: dict[str, int] = {}


Line = Opened | Closed | Invoke | Ok | Failed | Unknown | Read | SnapshotRead | Note


class RecordedOperation(msgspec.Struct, gc=False):
    """One request and its outcome. The outcome is UNKNOWN if the history has no final event.

    `transaction` is empty if the client received no id. Times are in Unix ms and in µs of the
    monotonic clock. The end time is 0 if the operation has no final event.
    """

    process: str
    call: ClientCall
    key: str
    saga: str
    asked: dict[str, int]
    invoked_ms: int
    outcome: Answer = Answer.UNKNOWN
    transaction: str = ""
    code: str = ""
    ended_ms: int = 0
    invoked_us: int = 0
    ended_us: int = 0
    input: Any = None
    results: dict[str, Any] | None = None


class History(msgspec.Struct):
    """The clients' requests and reads, in the order of each file.

    `killed` names the processes that did not close their file. The last operations of these
    processes may be missing.
    """

    operations: list[RecordedOperation] = msgspec.field(default_factory=list)
    reads: list[Read] = msgspec.field(default_factory=list)
    notes: list[Note] = msgspec.field(default_factory=list)
    killed: list[str] = msgspec.field(default_factory=list)
    signals: list[RecordedOperation] = msgspec.field(default_factory=list)
    snapshots: list[SnapshotRead] = msgspec.field(default_factory=list)

    def noted(self, what: str) -> list[Note]:
        return [note for note in self.notes if note.what == what]


class HistoryWriter:
    """Appends the events of one process to a file; thread-safe.

    Lines are buffered, and written after 512 lines or half a second. If the process is killed, the
    outcomes that are still in the buffer are later read as unknown. The name `process` must be
    unique among the histories that are read together.
    """

    def __init__(self, path: Path, process: str) -> None:
        torn = _ends_torn(path)
        self._file = path.open("ab", buffering=0)
        self._lock = threading.Lock()
        self._lines: list[bytes] = [b""] if torn else []
        self._numbers = itertools.count(1)
        self._flushed_us = 0
        self._encode = msgspec.json.Encoder().encode
        self._add(Opened(*_now(), process=process))

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def invoke(
        self,
        key: str,
        *,
        call: ClientCall = ClientCall.SUBMIT,
        flow: str = "",
        asked: Mapping[str, int] | None = None,
        data: Any = None,
    ) -> int:
        """Record a request that is about to be sent, and return its operation number."""
        number = next(self._numbers)
        values = dict(asked or {})
        self._add(
            Invoke(*_now(), number=number, key=key, call=call, saga=flow, asked=values, input=data)
        )
        if data is not None:
            # Flush now, because a kill could otherwise lose this line. The transaction would then
            # appear to begin with its retry, after it had already committed.
            self.flush()
        return number

    def ok(self, number: int, transaction: str, results: dict[str, Any] | None = None) -> None:
        self._add(Ok(*_now(), number=number, transaction=transaction, results=results))

    def fail(self, number: int, code: str, transaction: str = "") -> None:
        """Record that the request aborted or, if `transaction` is empty, that it was refused."""
        self._add(Failed(*_now(), number=number, code=code, transaction=transaction))

    def unknown(self, number: int, code: str = "") -> None:
        self._add(Unknown(*_now(), number=number, code=code))

    def raised(self, number: int, error: RaytxError) -> None:
        if isinstance(error, DefiniteError):
            self.fail(number, error.code)
        else:
            self.unknown(number, error.code)

    def done(self, number: int, handle: Pending, *, with_results: bool = False) -> None:
        try:
            outcome = handle.outcome(timeout_s=0)
        except RaytxError as error:
            self.raised(number, error)
        else:
            if outcome.committed:
                has_results = with_results and outcome.has_results
                self.ok(number, outcome.transaction, outcome.results if has_results else None)
            else:
                self.fail(number, outcome.code, outcome.transaction)

    def read(self, service: str, **seen: Any) -> None:
        self._add(Read(*_now(), service=service, **seen))

    def snapshot(self, began_us: int, sequence: int, answers: list[QueryAnswer]) -> None:
        self._add(SnapshotRead(*_now(), began_us=began_us, sequence=sequence, answers=answers))

    def note(self, what: str, about: str = "", values: Mapping[str, int] | None = None) -> None:
        self._add(Note(*_now(), what=what, about=about, values=dict(values or {})))

    def flush(self) -> None:
        """Write the buffered lines to the file, without an fsync."""
        with self._lock:
            self._flush()

    def close(self) -> None:
        """Flush and close; an outcome that arrives later is not recorded and stays unknown."""
        with self._lock:
            if not self._file.closed:
                self._lines.append(self._encode(Closed(*_now())))
                self._flush()
                self._file.close()

    def _add(self, event: HistoryLine) -> None:
        line = self._encode(event)
        with self._lock:
            self._lines.append(line)
            is_due = event.mono_us - self._flushed_us > FLUSH_US
            if is_due or len(self._lines) >= BUFFERED_LINES_MAX:
                self._flushed_us = event.mono_us
                self._flush()

    def _flush(self) -> None:
        if not self._lines or self._file.closed:
            return
        # Write all lines in one call, so that none of them is torn.
        self._file.write(b"\n".join(self._lines) + b"\n")
        self._lines.clear()


def read_history(paths: Iterable[Path]) -> History:
    """Read the history that one or several processes wrote.

    Raises:
        DefiniteError: E_INVALID_INPUT when a line in the middle of a file cannot be read.
    """
    history = History()
    for path in paths:
        _read_file(path, history)
    return history


def _read_file(path: Path, history: History) -> None:
    process = ""
    begun = dict[int, RecordedOperation]()
    for line in _lines(path):
        match line:
            case Opened():
                history.killed += [process] if process else []
                process = line.process
                begun = {}
            case Closed():
                process = ""
            case Invoke():
                begun[line.number] = operation = _begin(process, line)
                is_signal = line.call is ClientCall.SIGNAL
                (history.signals if is_signal else history.operations).append(operation)
            case Read():
                history.reads.append(line)
            case SnapshotRead():
                history.snapshots.append(line)
            case Note():
                history.notes.append(line)
            case _ if line.number in begun:
                _end(begun.pop(line.number), line)
            case _:
                message = f"history: operation {line.number} of {process!r} has an end but no start"
                raise invalid_input(message)
    history.killed += [process] if process else []


def _begin(process: str, line: Invoke) -> RecordedOperation:
    operation = RecordedOperation(
        process, line.call, line.key, intern(line.saga), line.asked, line.wall_ms
    )
    operation.input = line.input
    operation.invoked_us = line.mono_us
    return operation


def _end(operation: RecordedOperation, line: Ok | Failed | Unknown) -> None:
    operation.ended_ms = line.wall_ms
    operation.ended_us = line.mono_us
    if isinstance(line, Ok):
        operation.transaction = line.transaction
        operation.outcome = Answer.COMMITTED
        operation.results = line.results
        return
    operation.code = intern(line.code)
    if isinstance(line, Failed):
        operation.outcome = Answer.ABORTED if line.transaction else Answer.REJECTED
        operation.transaction = line.transaction


def _lines(path: Path) -> Iterator[Line]:
    """Yield the events of a file; only the last line of a killed process may be torn."""
    decode = msgspec.json.Decoder(Line).decode
    torn = ""
    with path.open("rb") as file:
        for position, text in enumerate(iter(partial(file.readline, LINE_BYTES_MAX + 1), b""), 1):
            if len(text) > LINE_BYTES_MAX:
                problem = f"is longer than {LINE_BYTES_MAX >> 20} MiB"
                raise invalid_input(f"history: line {position} of {path} {problem}")
            try:
                line = decode(text)
            except msgspec.DecodeError as error:
                if torn:
                    raise invalid_input(torn) from None
                torn = f"history: line {position} of {path} cannot be read: {error}"
                continue
            if torn and not isinstance(line, Opened):
                raise invalid_input(torn)
            if isinstance(line, Opened) and line.schema > HISTORY_SCHEMA:
                raise invalid_input(f"history: {path} has schema {line.schema}: upgrade")
            torn = ""
            yield line


def _ends_torn(path: Path) -> bool:
    try:
        with path.open("rb") as file:
            return file.seek(0, 2) > 0 and file.seek(-1, 2) >= 0 and file.read(1) != b"\n"
    except FileNotFoundError:
        return False


def _now() -> tuple[int, int]:
    return time.monotonic_ns() // 1_000, time.time_ns() // 1_000_000


class RecordedClient:
    """A driver's `Port` that records every request and its outcome in the history.

    For the flows in `observed`, the input and the results are recorded too. `deadline_ms` replaces
    the flows' own deadlines.
    """

    def __init__(
        self,
        client: Client,
        history: HistoryWriter,
        observed: Container[str] = (),
        deadline_ms: int | None = None,
    ) -> None:
        self.client = client
        self.history = history
        self._observed = observed
        self._submit: Callable[..., Handle] = client.submit
        if deadline_ms is not None:
            self._submit = partial(client.submit, deadline_ms=deadline_ms)

    def with_deadline(self, deadline_ms: int | None) -> RecordedClient:
        return RecordedClient(self.client, self.history, self._observed, deadline_ms)

    def submit(self, flow: str, data: Any, *, key: str) -> Handle:
        is_checked = isinstance(data, dict) and CHECKED_FIELD in data
        asked = {CHECKED_FIELD: data[CHECKED_FIELD]} if is_checked else None
        is_observed = flow in self._observed
        number = self.history.invoke(
            key, flow=flow, asked=asked, data=data if is_observed else None
        )
        try:
            handle = self._submit(flow, data, key=key)
        except RaytxError as error:
            self.history.raised(number, error)
            raise
        # Register this callback before the driver's own, so that the driver counts only recorded
        # outcomes.
        handle.add_done_callback(partial(self.history.done, number, with_results=is_observed))
        return handle


class Histories:
    """The history files of a run: `main` for this process, and one for each driver process."""

    def __init__(self, main: Path) -> None:
        self.main = main
        self.all = [main]

    def more(self, number: int) -> list[Path]:
        """Create history files for more processes; raise E_INVALID_INPUT if a file exists."""
        begin = len(self.all) - 1
        made = [self.main.with_name(f"{self.main.name}.{begin + index}") for index in range(number)]
        for path in made:
            _touch(path)
        self.all += made
        return made


@contextmanager
def histories(main: Path) -> Iterator[Histories]:
    """Provide the history files of a run.

    Raises:
        DefiniteError: E_INVALID_INPUT when the file exists or cannot be created.
    """
    _touch(main)
    files = Histories(main)
    try:
        yield files
    finally:
        for made in files.all:
            # Remove empty files, because a later run refuses to overwrite an existing history.
            if made.exists() and not made.stat().st_size:
                made.unlink()


def _touch(path: Path) -> None:
    try:
        path.touch(exist_ok=False)
    except OSError as error:
        raise invalid_input(f"--history: {error}; name a new file") from None
