"""`raytx submit`: check the transactions of a JSON file, submit them, and print their outcomes."""

from __future__ import annotations

import json
import lzma
import shutil
import sys
import tempfile
import time
import unicodedata
from collections import Counter, deque
from collections.abc import Callable, Iterable, Iterator
from contextlib import ExitStack, contextmanager, suppress
from datetime import datetime
from functools import cache, partial
from itertools import islice
from pathlib import Path
from typing import IO, Annotated, Any, NamedTuple, Self

import typer
from pydantic import AwareDatetime, BaseModel, ConfigDict, Field, ValidationError
from rich.console import Group, RenderableType
from rich.text import Text

from raytx.admin.deployed import open_log
from raytx.admin.number_text import plural
from raytx.app_code.user_code import describe_failure, fresh_context
from raytx.application.app import App
from raytx.cli import output
from raytx.cli.json_file import read_documents
from raytx.cli.options import (
    DATA_DEFAULT,
    SECONDS_MAX,
    AppPath,
    Data,
    Json,
    app_to_run,
    flow_option,
    open_client,
)
from raytx.cli.output import EXIT_BAD, EXIT_UNREACHABLE, EXIT_WRONG_USE
from raytx.client import spelling
from raytx.client.client import Client
from raytx.client.handle import Handle, Outcome, Waiting
from raytx.client.json_forms import json_outcome, needs_log
from raytx.definitions.definition import DEADLINE_MS_MAX, Definition, check_key, describe
from raytx.definitions.flow import Flow
from raytx.errors import DefiniteError, ErrorCode, IndefiniteError, RaytxError, invalid_input
from raytx.limits import clipped
from raytx.storage.engines import place_at
from raytx.values.codec import field_name, input_reader
from raytx.values.json_documents import exact_input, with_shortest_numbers
from raytx.values.redaction import redact
from raytx.values.text_files import decompressed

# The limit is a quarter of one shard's capacity. It also bounds how many transactions of a long
# file are held in memory.
IN_FLIGHT_MAX = 1_024
# How long a submit waits for capacity while other clients keep the deployment at its limit.
WAIT_MS = 24 * 3_600_000
_PROGRESS_EVERY = 100

Progress = Callable[[str, int, int], None]
# Raises a `DefiniteError` for a transaction that a command cannot accept.
Check = Callable[["Submission"], None]
# With more outcomes than this, only the transactions that did not commit are listed.
ROWS_MAX = 50
_EXIT_CODES = {
    "committed": 0,
    "aborted": EXIT_BAD,
    "rejected": EXIT_WRONG_USE,
    "unknown": EXIT_UNREACHABLE,
    "waiting": EXIT_UNREACHABLE,
}
# Without --timeout, the command waits for a flow's timer only if it is due within this time.
TIMER_S_MAX = 10
_TIMER_S_MIN = 0.05
_RECHECK_S = 1.0


File = Annotated[
    Path,
    typer.Argument(
        metavar="FILE", help="JSON: one object, several, or lists of them; - reads stdin."
    ),
]
FlowName = Annotated[
    str | None, flow_option("Flow for inputs that name none; defaults to the app's first flow.")
]


def submit(
    file: File,
    *,
    data: Data = DATA_DEFAULT,
    app: AppPath = None,
    flow: FlowName = None,
    key: Annotated[
        str | None, typer.Option(help="Idempotency key, if the file has only one transaction.")
    ] = None,
    timeout: Annotated[
        float | None,
        typer.Option(
            min=0.1,
            max=SECONDS_MAX,
            help="Seconds to wait for each outcome, including outcomes of sleeping flows.",
        ),
    ] = None,
    as_json: Json = False,
) -> None:
    """Submit the transactions of a file and print their outcomes; exit 1 if any aborted.

    Each object in the file is either {flow, input, key?, deadline_ms?, at?} or the input alone. The
    whole file is checked first, and nothing is submitted if the file has an error.

    A flow that waits for an event or a distant timer is reported as sleeping (exit 3), and goes
    on without this command.

    Example: raytx submit orders.json --flow place_order
    """
    with (
        open_twice(file) as stream,
        open_client(data, app_to_run(data, app)) as client,
        Outcomes(keep_all=as_json) as outcomes,
    ):
        count, checked = check_file(stream, file, client, flow)
        if key is not None:
            checked = iter([_with_key(next(checked), key, count)])
        with output.progress_bar() as progress:
            missing, why = _collect(submit_all(client, checked, timeout), count, outcomes, progress)
        outcomes.print_all()
    if missing:
        raise IndefiniteError(
            ErrorCode.PENDING,
            f"{why}, {missing} outcomes are unknown: submit the file again; "
            "a transaction with a key runs only once",
        )
    raise typer.Exit(outcomes.exit_code)


def _with_key(first: Submission, key: str, count: int) -> Submission:
    if not key:
        raise invalid_input("--key: must not be empty")
    if count > 1 or first.key:
        raise invalid_input("--key: the file must have only one transaction, without its own key")
    return first._replace(key=key)


def submit_all(
    client: Client, submissions: Iterable[Submission], timeout_s: float | None
) -> Iterator[dict[str, Any]]:
    """Submit transactions, a limited number at a time, and yield their outcomes in order."""
    in_flight: deque[tuple[Submission, Handle | RaytxError]] = deque()
    for submission in submissions:
        if len(in_flight) == IN_FLIGHT_MAX:
            yield _outcome(client, *in_flight.popleft(), timeout_s)
        in_flight.append((submission, _submit(client, submission)))
    while in_flight:
        yield _outcome(client, *in_flight.popleft(), timeout_s)


def _submit(client: Client, one: Submission) -> Handle | RaytxError:
    try:
        return client.submit(
            one.flow,
            one.input,
            key=one.key,
            deadline_ms=one.deadline_ms,
            wait_ms=WAIT_MS,
            at=one.at,
        )
    except RaytxError as error:
        return error


def _outcome(
    client: Client, submission: Submission, handle: Handle | RaytxError, timeout_s: float | None
) -> dict[str, Any]:
    result: dict[str, Any] = {
        "line": submission.line,
        "key": submission.key,
        "transaction": "",
        "results": {},
        "results_missing": False,
        "service": "",
        "step": "",
        "applied": False,
        "value": None,
        "waiting": None,
    }
    try:
        if isinstance(handle, RaytxError):
            raise handle
        result["key"] = handle.key
        found = _progress(client, submission, handle, timeout_s)
    except RaytxError as error:
        is_conflict = error.code == ErrorCode.KEY_CONFLICT
        if is_conflict and (short := with_shortest_numbers(submission.input)):
            submission = submission._replace(input=short)
            return _outcome(client, submission, _submit(client, submission), timeout_s)
        status = "UNKNOWN" if isinstance(error, IndefiniteError) else "REJECTED"
        message = redact(error.message)
        return result | {"status": status, "code": str(error.code), "message": message}
    return result | _described(client, submission.flow, found)


def _progress(
    client: Client, submission: Submission, handle: Handle, timeout_s: float | None
) -> Outcome | Waiting:
    """Wait until the transaction has an outcome or starts a sleep that is too long to wait for."""
    flows = (flow.name for flow in client.deployment.app.flows if isinstance(flow, Flow))
    if (submission.at or submission.flow in flows) and timeout_s is None:
        while (wait := handle.waiting().answer()) is not None:
            left_s = wait.until.timestamp() - time.time()
            if wait.event or left_s > TIMER_S_MAX:
                return wait
            time.sleep(max(left_s, _TIMER_S_MIN))
    try:
        return handle.outcome(timeout_s)
    except IndefiniteError as error:
        if error.code != ErrorCode.PENDING or handle.last_wait is None:
            raise
    # Ask again, because the last poll may be seconds old.
    return handle.waiting().answer(_RECHECK_S) or handle.outcome(0)


def _described(client: Client, flow: str, found: Outcome | Waiting) -> dict[str, Any]:
    app = client.deployment.app
    stored = None
    styles = client.deployment.record.json_styles
    if needs_log(app, flow, found, styles):
        with open_log(client.deployment.place) as log:
            stored = log.stored(found.transaction)
    fields = json_outcome(app, flow, found, stored, styles, redacted=True)
    if isinstance(found, Outcome):
        return fields | {"message": redact(found.message)}
    event = f"the event {' or '.join(found.events)}"
    event += f" of item {found.item!r}" if found.item else ""
    message = f"waits for {event if found.event else 'a timer'} until {fields['waiting']['until']}"
    return fields | {"status": "WAITING", "code": "", "message": message}


def _collect(
    found: Iterator[dict[str, Any]], count: int, outcomes: Outcomes, progress: Progress
) -> tuple[int, str]:
    """Collect outcomes until Ctrl-C or an error; return how many are missing, and why."""
    done = 0
    why = "the file was truncated while it was being read"
    try:
        for outcome in found:
            outcomes.add(outcome)
            done += 1
            if done % _PROGRESS_EVERY == 0:
                progress("submitting", done, count)
    except KeyboardInterrupt:
        why = "interrupted"
    except Exception as error:  # noqa: BLE001 - submits were sent, so no error is definite
        why = f"stopped by an error ({describe_failure(error)})"
    return count - done, why


def check_file(
    stream: IO[bytes], file: Path, client: Client, flow: str | None, check: Check = lambda _: None
) -> tuple[int, Iterator[Submission]]:
    """Check a whole file, and return its number of transactions, and the transactions."""
    read = partial(read_submissions, stream, client.deployment.app, flow, check=check)
    with _known_keys(client) as is_known:
        count = _count(read(is_known), file)
    stream.seek(0)
    return count, islice(read(lambda _: True), count)


def _count(submissions: Iterator[Submission], file: Path) -> int:
    """Read a file to its end; errors name the file and the line."""
    count = 0
    with output.progress_bar() as progress:
        try:
            for count, _ in enumerate(submissions, start=1):
                if count % _PROGRESS_EVERY == 0:
                    progress("checking", count, 0)
        except DefiniteError as error:
            raise DefiniteError(
                error.code, f"{file}: {error.message}; nothing was submitted"
            ) from None
        except (OSError, EOFError, lzma.LZMAError) as error:
            raise _unreadable(file, error) from None
    if not count:
        raise invalid_input(f"{file}: the file has no transaction")
    return count


@contextmanager
def _known_keys(client: Client) -> Iterator[Callable[[str], bool]]:
    """Return a function that checks whether a key is in the log. The log is opened lazily."""
    with ExitStack() as stack:
        log = cache(lambda: stack.enter_context(open_log(place_at(client.deployment.data_dir))))
        yield lambda key: log().by_key(key) is not None


@contextmanager
def open_twice(file: Path) -> Iterator[IO[bytes]]:
    """Open a file so that it can be read twice, by copying a pipe or unpacking an archive."""
    with ExitStack() as stack:
        try:
            source = sys.stdin.buffer if str(file) == "-" else stack.enter_context(file.open("rb"))
            if not source.seekable() or str(file) == "-":
                copy = stack.enter_context(tempfile.TemporaryFile())
                shutil.copyfileobj(source, copy)
                copy.seek(0)
                source = copy
            stream = stack.enter_context(decompressed(source))
        except OSError as error:
            raise _unreadable(file, error) from None
        yield stream


def _unreadable(file: Path, error: Exception) -> DefiniteError:
    return invalid_input(f"{file} cannot be read: {error}")


class Submission(NamedTuple):
    line: int
    flow: str
    input: dict[str, Any]
    key: str | None = None
    deadline_ms: int | None = None
    at: datetime | None = None


class _Envelope(BaseModel):
    """An object with an `input` member and an optional flow, key, deadline and start time."""

    model_config = ConfigDict(extra="forbid")

    flow: str
    input: dict[str, Any]
    key: str | None = None
    deadline_ms: int | None = Field(default=None, ge=1, le=DEADLINE_MS_MAX)
    at: AwareDatetime | None = None


MEMBERS = tuple(_Envelope.model_fields)
# Records often have a time "at" that their model ignores, so that member suggests no envelope.
_TELLING_MEMBERS = tuple(name for name in MEMBERS if name != "at")


def read_submissions(
    stream: IO[bytes],
    app: App,
    flow: str | None = None,
    is_known: Callable[[str], bool] = lambda _: False,
    check: Check = lambda _: None,
) -> Iterator[Submission]:
    """Yield the checked transactions of a file; errors name the line.

    Each object is either `{flow, input, key?, deadline_ms?}` or the input alone. A bare input is
    meant for `flow`, or for the app's first flow if `flow` is not given. A key that could be
    mistaken for another key is refused, unless `is_known` returns true for it.
    """
    default = flow or app.flows[0].name
    for line, value in read_documents(stream):
        try:
            submission = _submission(line, value, app, default)
            _check_key(submission.key, is_known)
            check(submission)
        except DefiniteError as error:
            raise DefiniteError(error.code, f"line {line}: {error.message}") from None
        yield submission


def _submission(line: int, value: dict[str, Any], app: App, default: str) -> Submission:
    if _is_envelope(value):
        found = _from_envelope(line, value, default)
    else:
        _check_bare_input(value, app.flow_named(default).input)
        found = Submission(line, default, value)
    flow = app.flow_named(found.flow)
    spelling.check_names(flow.name, flow.input, found.input)
    try:
        found = found._replace(input=fresh_context().run(exact_input, flow.input, found.input))
        _check_input(flow, found.input)
    except ValidationError as error:
        if typo := spelling.hint(error, found.input):
            raise invalid_input(f"{flow.name}: {typo.text}", typo.field) from None
        raise invalid_input(f"{flow.name}: {describe(error)}") from None
    except TypeError as error:
        # One of the app's validators raised this error. Report it as invalid input, as
        # `Saga.encode_input` does.
        raise invalid_input(f"{flow.name}: TypeError: {error}") from None
    return found


def _is_envelope(value: dict[str, Any]) -> bool:
    """Decide by the members alone, so that an object means the same under every `--flow`.

    JSON output calls the flow "saga". An object that copies this name is a faulty envelope, because
    a model that allows extra fields would accept it as an input, and lose its flow and key.
    """
    return "input" in value and value.keys() <= {*MEMBERS, "saga"}


def _from_envelope(line: int, value: dict[str, Any], default: str) -> Submission:
    if "saga" in value:
        raise invalid_input(spelling.correction([], "saga", "flow").text)
    try:
        envelope = _Envelope.model_validate({"flow": default} | value)
    except ValidationError as error:
        raise invalid_input(describe(error)) from None
    return Submission(
        line, envelope.flow, envelope.input, envelope.key, envelope.deadline_ms, envelope.at
    )


def _envelope_members(value: dict[str, Any], model: type[BaseModel]) -> dict[str, str]:
    """Map the members that the model might ignore to the envelope's members that they resemble."""
    if model.model_config.get("extra") == "allow":
        return {}
    return dict(spelling.near_misses(model, value, _TELLING_MEMBERS))


def _check_input(flow: Definition, data: dict[str, Any]) -> None:
    """Validate an input as a shard would, but raise pydantic's own error where possible."""
    try:
        flow.encode_input(data)
    except DefiniteError:
        with suppress(RecursionError):
            fresh_context().run(input_reader(flow.input), data)
        raise


def _check_bare_input(value: dict[str, Any], model: type[BaseModel]) -> None:
    """Reject a bare input that has a flow, key or deadline, which its model might ignore."""
    meant = _envelope_members(value, model)
    for name, near in meant.items():
        if name != near:
            raise invalid_input(spelling.correction([], name, near).text)
    if meant:
        other = next((name for name in value if name not in MEMBERS), "")
        problem = (
            f'"{field_name([other])}" cannot be used together with "{next(iter(meant))}"'
            if other
            else 'the member "input" is missing'
        )
        raise invalid_input(f'{problem}: write {{"flow": ..., "key": ..., "input": {{...}}}}')


def _check_key(key: str | None, is_known: Callable[[str], bool]) -> None:
    if key is None:
        return
    if problem := check_key(key):
        raise DefiniteError(ErrorCode.INVALID_KEY, problem)
    if (problem := _ambiguity(key)) and not is_known(key):
        raise DefiniteError(
            ErrorCode.INVALID_KEY, f"key: {problem}; it could be confused with another key"
        )


def _ambiguity(key: str) -> str:
    """Return advice for a key that could be mistaken for another key, or "" for any other key."""
    if any(
        character.isspace() or unicodedata.category(character) == "Cf"
        for character in (key[0], key[-1])
    ):
        return f"remove the spaces or invisible characters at the ends of {key!r}"
    if not unicodedata.is_normalized("NFC", key):
        normalized = unicodedata.normalize("NFC", key)
        return f"{key!a} is not in Unicode's normal form NFC: write {normalized!r}"
    return ""


def _with_notes(outcome: dict[str, Any]) -> dict[str, Any]:
    notes = [outcome["message"]]
    if outcome.get("value") is not None:
        value = json.dumps(redact(outcome["value"]), ensure_ascii=False)
        notes.append(f"value {clipped(value)}")
    if outcome["status"] in ("COMMITTED", "ABORTED") and outcome.get("applied") is False:
        notes.append("(not yet applied by every service)")
    return outcome | {"message": "  ".join(filter(None, notes))}


class Outcomes:
    """Counts and prints outcomes in bounded memory.

    With `keep_all`, every outcome is also spooled for `--json`.
    """

    def __init__(self, *, keep_all: bool) -> None:
        self._stack = ExitStack()
        self._kept: IO[str] | None = None
        if keep_all:
            self._kept = self._stack.enter_context(tempfile.TemporaryFile("w+", encoding="utf-8"))  # noqa: SIM115
        self.counts = dict.fromkeys(_EXIT_CODES, 0)
        self._codes: dict[str, Counter[str]] = {}
        self._first: list[dict[str, Any]] = []
        self._failed: list[dict[str, Any]] = []

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self._stack.close()

    @property
    def exit_code(self) -> int:
        return max(code for name, code in _EXIT_CODES.items() if self.counts[name])

    def add(self, outcome: dict[str, Any]) -> None:
        if self._kept is not None:
            self._kept.write(f"{', ' if any(self.counts.values()) else ''}{json.dumps(outcome)}")
        status = outcome["status"].lower()
        self.counts[status] += 1
        if len(self._first) <= ROWS_MAX:
            self._first.append(outcome)
        if status != "committed":
            if outcome["code"]:
                self._codes.setdefault(status, Counter())[outcome["code"]] += 1
            if len(self._failed) < ROWS_MAX:
                self._failed.append(outcome)

    def print_all(self) -> None:
        if self._kept is None:
            output.console().print(self._text(), markup=False)
            return
        stdout = output.result_stream()
        stdout.write(json.dumps(self.counts)[:-1] + ', "outcomes": [')
        self._kept.seek(0)
        shutil.copyfileobj(self._kept, stdout)
        stdout.write("]}\n")

    def _text(self) -> RenderableType:
        total = sum(self.counts.values())
        failed = total - self.counts["committed"]
        shown = self._first if total <= ROWS_MAX else self._failed
        parts: list[RenderableType] = []
        if shown:
            parts.append(output.outcome_lines([*map(_with_notes, shown)]))
        if total > ROWS_MAX and (more := failed - len(shown)):
            parts.append(Text(f"and {more:,} more that did not commit (--json lists all)"))
        return Group(*parts, Text(self._summary(total)))

    def _summary(self, total: int) -> str:
        counts = ", ".join(
            f"{count:,} {output.state_name(name)}{self._reasons(name)}"
            for name, count in self.counts.items()
            if count
        )
        return f"{plural(total, 'transaction')}{': ' if counts else ''}{counts}"

    def _reasons(self, status: str) -> str:
        codes = self._codes.get(status)
        if not codes:
            return ""
        return f" ({', '.join(f'{code} {count:,}' for code, count in codes.most_common())})"
