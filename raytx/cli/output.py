"""Command output: results go to stdout as text or JSON, and errors and progress to stderr.

Exit codes: 0 success, 1 failure (a transaction aborted, or the audit found a violation), 2 usage
error, 3 deployment unreachable.
"""

import ctypes
import io
import json
import os
import sys
import textwrap
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager, redirect_stdout, suppress
from dataclasses import dataclass
from itertools import zip_longest
from pathlib import Path
from typing import Any, TextIO

import typer
from rich.cells import cell_len
from rich.console import Console, ConsoleOptions, RenderResult
from rich.padding import Padding
from rich.progress import BarColumn, MofNCompleteColumn, Progress, TextColumn
from rich.table import Table
from rich.text import Text

from raytx.admin.advised_commands import with_data
from raytx.admin.number_text import plural
from raytx.errors import DefiniteError, RaytxError
from raytx.extras import beyond_slim
from raytx.rpc.transport import service_of_worker
from raytx.storage.place import DeploymentRecord
from raytx.values.redaction import redact
from raytx.wire.statuses import ActorStatus

EXIT_BAD = 1
EXIT_WRONG_USE = 2
EXIT_UNREACHABLE = 3
# Output to a pipe is wrapped only at this width, which exceeds that of any terminal.
PIPE_WIDTH = 200
# Narrow tables show only this many characters of an id. They encode the time and partition, which
# few transactions share. Every command accepts such a prefix.
ID_CHARS = 14


_RUN_FIELDS = ("state", "namespace", "run", "address", "dashboard", "own_head", "keeper")
_APP_FIELDS = ("app", "shards", "services", "warnings")
_STDOUT = 1
_STDERR = 2
_INDENT = 4
_GAP = "  "
STATE_STYLES = {
    "committed": "green",
    "aborted": "red",
    "serving": "green",
    "recovering": "yellow",
    "faulty": "yellow",
    "failing": "bold red",
    "refused": "bold red",
    "unreachable": "bold red",
    "rejected": "red",
    "unknown": "yellow",
    "sleeping": "cyan",
}


def console(file: TextIO | None = None) -> Console:
    stream = file or sys.stdout
    if isinstance(stream, io.TextIOWrapper) and not stream.encoding.lower().startswith("utf"):
        # Users' text may have characters that this encoding lacks.
        stream.reconfigure(errors="backslashreplace")
    width = None if stream.isatty() else PIPE_WIDTH
    return Console(file=file, emoji=False, width=width, highlight=False)


class _Reserved:
    stdout: TextIO | None = None


@contextmanager
def reserve_stdout() -> Iterator[None]:
    """Send everything but the result to stderr, so that a `print` in the app cannot break JSON."""
    before = _Reserved.stdout
    with _detached(result_stream()) as reserved, redirect_stdout(sys.stderr):
        _Reserved.stdout = reserved
        try:
            yield
        finally:
            _Reserved.stdout = before


@contextmanager
def _detached(stream: TextIO) -> Iterator[TextIO]:
    """Move a stream off descriptor 1, to which child processes and C libraries write."""
    descriptor = None
    with suppress(AttributeError, OSError):
        descriptor = stream.fileno()
    if descriptor != _STDOUT:
        yield stream
        return
    stream.flush()
    with os.fdopen(
        os.dup(_STDOUT), "w", buffering=1, encoding=stream.encoding, errors=stream.errors
    ) as moved:
        os.dup2(_STDERR, _STDOUT)
        try:
            yield moved
        finally:
            # Text that is still in a buffer must go to stderr too.
            stream.flush()
            _flush_c_streams()
            os.dup2(moved.fileno(), _STDOUT)


def _flush_c_streams() -> None:
    """Flush every stream of the C library, through which extension modules print."""
    c_library = ctypes.CDLL(None)
    c_library.fflush(None)


def result_stream() -> TextIO:
    return _Reserved.stdout or sys.stdout


def print_plain(text: str, *, newline: bool = True) -> None:
    typer.echo(text, result_stream(), nl=newline)


def print_result(data: dict[str, Any], text: Any, *, as_json: bool) -> None:
    if as_json:
        print_plain(json.dumps(data))
    else:
        console(_Reserved.stdout).print(text, markup=False, crop=False)


def print_note(text: str) -> None:
    if text:
        typer.echo(f"raytx: {text}", err=True)


class Typed:
    """Remembers the `--data` value that the user typed for the running command.

    The class is never instantiated: `Typed.data` is one variable for the whole process.
    """

    data: Path | str | None = None


def complete_commands(text: str) -> str:
    """Add the user's `--data` to the commands in a message, so they can be copied and run."""
    return text if Typed.data is None else with_data(text, Typed.data)


@contextmanager
def report_errors(*, as_json: bool) -> Iterator[None]:
    try:
        with beyond_slim("this command"):
            yield
    except RaytxError as error:
        print_error(error, as_json=as_json)
        raise typer.Exit(
            EXIT_WRONG_USE if isinstance(error, DefiniteError) else EXIT_UNREACHABLE
        ) from None


def print_error(error: RaytxError, *, as_json: bool) -> None:
    message = complete_commands(redact(error.message))
    data = {"error": {"code": str(error.code), "message": message}}
    typer.echo(json.dumps(data) if as_json else f"error {error.code}: {message}", err=True)


@contextmanager
def progress_messages() -> Iterator[Callable[[str], None]]:
    err = Console(emoji=False, stderr=True, highlight=False)
    if not err.is_terminal:
        yield lambda text: err.print(f"raytx: {text}", markup=False, soft_wrap=True)
        return
    with err.status("starting") as status:
        yield lambda text: status.update(Text(text))


@contextmanager
def progress_bar() -> Iterator[Callable[[str, int, int], None]]:
    err = Console(emoji=False, stderr=True)
    columns = (TextColumn("{task.description}"), BarColumn(), MofNCompleteColumn())
    with Progress(*columns, console=err, transient=True, disable=not err.is_terminal) as progress:
        task = progress.add_task("reading", total=None)
        yield lambda stage, done, total: progress.update(
            task, description=stage, completed=done, total=total or None
        )


def deployment_json(record: DeploymentRecord, data: str) -> dict[str, Any]:
    found: dict[str, Any] = {"data": data, "pid": record.owner.pid}
    found |= {name: getattr(record, name) for name in (*_RUN_FIELDS, *_APP_FIELDS)}
    if record.is_without_ray:
        found["in_process"] = True
    if record.on_cluster:
        found["host"] = record.host
    return found


def deployment_text(record: DeploymentRecord, data: str) -> Text:
    shards = plural(record.shards, "shard")
    supervisor = "supervisor" if record.keeper else "embedded, supervisor"
    joined = "" if record.own_head else " (joined)"
    host = f" on {record.host}" if record.on_cluster else ""
    app = record.app or "(not importable)"
    lines = [
        f"deployment  {data}  ({record.namespace})",
        f"app         {app}: log, {shards}, services {', '.join(record.services)}",
        f"in process  pid {record.owner.pid}{host}, without Ray"
        if record.is_without_ray
        else f"Ray         {record.address}{joined}  {supervisor} pid {record.owner.pid}{host}",
    ]
    if record.dashboard:
        lines.append(
            f"dashboard   {record.dashboard}  (log in with the token in {record.token_path})"
        )
    lines += [f"warning     {text}" for text in record.warnings]
    return Text("\n".join(lines))


def actors_table(actors: Sequence[ActorStatus]) -> Table:
    table = make_table("actor", "role", "state", "pid", "node", "epoch", "restarts", "detail")
    for actor in actors:
        role = "shard" if actor.role == "orchestrator" else actor.role
        role = "worker" if service_of_worker(actor.name) else role
        values = map(_or_dash, (actor.pid, actor.node, actor.epoch, actor.restarts))
        table.add_row(actor.name, role, styled_state(actor.state), *values, _detail(actor))
    return table


@dataclass(frozen=True)
class ReasonLines:
    """A table that prints a row's reason below the row if the last column is too narrow.

    `styles` apply to the first cell of each row, and `right` is the index of a right-aligned
    column.
    """

    headers: Sequence[str]
    rows: Sequence[Sequence[str]]
    reasons: Sequence[str]
    styles: Sequence[str] = ()
    right: int | None = None

    def __rich_console__(self, _: Console, options: ConsoleOptions) -> RenderResult:
        *headers, reason_header = self.headers
        widths = [max(map(cell_len, column)) for column in zip(headers, *self.rows, strict=True)]
        room = options.max_width - sum(widths) - len(_GAP) * len(widths)
        last_column_start = sum(widths[:-1]) + len(_GAP) * (len(widths) - 1)
        indent = " " * last_column_start
        shown_header = reason_header if len(reason_header) <= room else ""
        yield Text(self._line(headers, widths, shown_header), "bold")
        styles = self.styles[: len(self.rows)]
        for row, reason, style in zip_longest(self.rows, self.reasons, styles, fillvalue=""):
            beside = len(reason) <= room and "\n" not in reason
            line = self._line(row, widths, reason if beside else "")
            wrapped = textwrap.fill(
                line, options.max_width, subsequent_indent=indent, replace_whitespace=False
            )
            text = Text(wrapped)
            text.stylize(style, 0, len(row[0]))
            yield text
            if not beside:
                yield Padding(Text(reason), (0, 0, 0, _INDENT))

    def _line(self, cells: Sequence[str], widths: Sequence[int], reason: str) -> str:
        """Pad each cell to its width, and add the reason."""
        padded = []
        for index, (cell, width) in enumerate(zip(cells, widths, strict=True)):
            space = " " * (width - cell_len(cell))
            padded.append(f"{space}{cell}" if index == self.right else f"{cell}{space}")
        padded.append(reason)
        return _GAP.join(padded).rstrip()


def state_name(status: str) -> str:
    """Name an outcome's status as `raytx list` and `raytx show` do."""
    return "sleeping" if status.lower() == "waiting" else status.lower()


def outcome_lines(outcomes: Sequence[Mapping[str, Any]]) -> ReasonLines:
    rows = []
    details = []
    for outcome in outcomes:
        rows.append(
            (state_name(outcome["status"]), outcome["transaction"] or "-", outcome["key"] or "-")
        )
        details.append(
            "  ".join(filter(None, (outcome["code"], outcome["service"], outcome["message"])))
        )
    styles = [STATE_STYLES.get(state, "") for state, _, _ in rows]
    return ReasonLines(("status", "transaction", "key", "details"), rows, details, styles)


def make_table(
    *headers: str, rows: Iterable[Iterable[Text | str]] = (), numbers: Sequence[str] = ()
) -> Table:
    """Make a borderless table whose cells are never read as markup.

    The columns named in `numbers` are aligned right. Numbers, ids, states and times do not wrap.
    """
    table = Table(box=None, pad_edge=False, header_style="bold")
    for header in headers:
        table.add_column(
            header,
            justify="right" if header in numbers else "left",
            no_wrap=header
            in {"transaction", "state", "status", "pid", "time", "age", "until", *numbers},
            overflow="fold",
        )
    for row in rows:
        table.add_row(*(Text(cell) if isinstance(cell, str) else cell for cell in row))
    return table


def styled_state(state: str) -> Text:
    return Text(state, STATE_STYLES.get(state, ""))


def _or_dash(value: Any) -> str:
    return "-" if value is None else str(value)


def _detail(actor: ActorStatus) -> Text:
    detail = "waiting for the database" if actor.waiting_for else actor.detail
    if isinstance(detail, dict):
        return Text(", ".join(f"{name} {value}" for name, value in detail.items()))
    return Text(detail)
