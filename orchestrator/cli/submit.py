"""`raytx submit`: submit the transactions of a file, of any length, and print their outcomes."""

import bz2
import gzip
import lzma
import shutil
import sys
import tempfile
from collections import deque
from collections.abc import Callable, Iterable, Iterator
from contextlib import ExitStack, closing, contextmanager
from itertools import islice
from pathlib import Path
from typing import IO, TYPE_CHECKING, Annotated, Any

import typer

from raytx.orchestrator.cli import output
from raytx.orchestrator.cli.options import DATA_DEFAULT, SECONDS_MAX, Data, Json
from raytx.orchestrator.cli.output import report_errors
from raytx.orchestrator.cli.submit_file import Submission, read_submissions
from raytx.orchestrator.cli.submit_report import Outcomes
from raytx.orchestrator.errors import DefiniteError, ErrorCode, IndefiniteError, RaytxError
from raytx.orchestrator.storage.engines import place_at
from raytx.orchestrator.transaction_log.reader import LogReader
from raytx.orchestrator.user_code import describe_failure
from raytx.orchestrator.values.json_documents import compression_of, with_shortest_numbers
from raytx.orchestrator.values.redaction import redact

if TYPE_CHECKING:
    from raytx.orchestrator.client.client import Client
    from raytx.orchestrator.client.handle import Handle

# A quarter of what one shard admits. Only these transactions of a long file are in memory.
IN_FLIGHT_MAX = 1_024
# How long a submit waits for room while other clients fill the deployment.
WAIT_MS = 24 * 3_600_000
_PROGRESS_EVERY = 100
_DECOMPRESSORS: dict[str, Callable[[Any], Any]] = {
    "gzip": gzip.open,
    "bzip2": bz2.open,
    "xz": lzma.open,
}

Progress = Callable[[str, int, int], None]


def submit(
    file: Annotated[
        Path,
        typer.Argument(
            metavar="FILE", help="JSON: one object, several, or lists of them; - reads stdin."
        ),
    ],
    *,
    data: Data = DATA_DEFAULT,
    saga: Annotated[
        str | None,
        typer.Option(help="Saga of inputs that name none; by default the app's first one."),
    ] = None,
    timeout: Annotated[
        float | None,
        typer.Option(min=0.1, max=SECONDS_MAX, help="Seconds to wait for each outcome."),
    ] = None,
    as_json: Json = False,
) -> None:
    """Submit the transactions of a file and print their outcomes; exit 1 if any aborted.

    An object is either {saga, input, key?, deadline_ms?} or the input alone. The whole file is
    checked first: if anything in it is wrong, nothing is submitted.

    Example: raytx submit orders.json --saga place_order
    """
    with report_errors(as_json=as_json), _open_twice(file) as stream:
        from raytx.orchestrator.client.client import Client  # noqa: PLC0415
        from raytx.orchestrator.deploy.attachment import attach  # noqa: PLC0415

        with Client(attach(data)) as client, Outcomes(keep_all=as_json) as outcomes:
            with output.progress_bar() as progress:
                count = _check(stream, file, client, saga, progress)
                stream.seek(0)
                checked = read_submissions(
                    stream, client.deployment.app, saga, is_known=lambda _: True
                )
                found = submit_all(client, islice(checked, count), timeout)
                missing, why = _collect(found, count, outcomes, progress)
            outcomes.print_all()
            if missing:
                raise IndefiniteError(
                    ErrorCode.PENDING,
                    f"{why}, {missing} outcomes are unknown: submit the file again; "
                    "a transaction with a key runs only once",
                )
            raise typer.Exit(outcomes.exit_code)


def submit_all(
    client: "Client", submissions: Iterable[Submission], timeout_s: float | None
) -> Iterator[dict[str, Any]]:
    """Submit transactions, a limited number at a time, and yield their outcomes in order.

    Args:
        client: of the deployment.
        submissions: any number of them.
        timeout_s: how long to wait for each outcome; None = as long as it takes.
    """
    in_flight: deque[tuple[Submission, Handle | RaytxError]] = deque()
    for one in submissions:
        if len(in_flight) == IN_FLIGHT_MAX:
            yield _outcome(client, *in_flight.popleft(), timeout_s)
        in_flight.append((one, _submit(client, one)))
    while in_flight:
        yield _outcome(client, *in_flight.popleft(), timeout_s)


def _submit(client: "Client", one: Submission) -> "Handle | RaytxError":
    try:
        return client.submit(
            one.saga, one.input, key=one.key, deadline_ms=one.deadline_ms, wait_ms=WAIT_MS
        )
    except RaytxError as error:
        return error


def _outcome(
    client: "Client", submission: Submission, handle: "Handle | RaytxError", timeout_s: float | None
) -> dict[str, Any]:
    from raytx.orchestrator.client.json_results import json_results  # noqa: PLC0415 - slow to import

    result: dict[str, Any] = {
        "line": submission.line,
        "key": submission.key,
        "transaction": "",
        "results": {},
        "results_missing": False,
        "service": "",
        "step": "",
    }
    try:
        if isinstance(handle, RaytxError):
            raise handle
        result["key"] = handle.key
        outcome = handle.outcome(timeout_s)
    except RaytxError as error:
        is_conflict = error.code == ErrorCode.KEY_CONFLICT
        if is_conflict and (short := with_shortest_numbers(submission.input)):
            submission = submission._replace(input=short)
            return _outcome(client, submission, _submit(client, submission), timeout_s)
        status = "UNKNOWN" if isinstance(error, IndefiniteError) else "REJECTED"
        message = redact(error.message)
        return result | {"status": status, "code": str(error.code), "message": message}
    results = None
    if outcome.has_results:
        app = client.deployment.app
        results = json_results(app, submission.saga, outcome.results, redacted=True)
    return result | {
        "status": str(outcome.status),
        "transaction": outcome.transaction,
        "results": results,
        "results_missing": outcome.results_missing,
        "code": outcome.code,
        "message": redact(outcome.message),
        "service": outcome.service,
        "step": outcome.step,
    }


def _collect(
    found: Iterator[dict[str, Any]], count: int, outcomes: Outcomes, progress: Progress
) -> tuple[int, str]:
    """Add the outcomes up to Ctrl-C or an error; return how many are missing, and why."""
    done, why = 0, "the file has become shorter"
    try:
        for outcome in found:
            outcomes.add(outcome)
            done += 1
            if done % _PROGRESS_EVERY == 0:
                progress("submitting", done, count)
    except KeyboardInterrupt:
        why = "interrupted"
    except Exception as error:  # noqa: BLE001 - submits have left, so no error is definite
        why = f"stopped by an error ({describe_failure(error)})"
    return count - done, why


def _check(
    stream: IO[bytes], file: Path, client: "Client", saga: str | None, progress: Progress
) -> int:
    """Check the whole file, and return how many transactions it has.

    Raises:
        DefiniteError: naming file and line; nothing was submitted.
    """
    count = 0
    with _known_keys(client) as is_known:
        try:
            for count, _ in enumerate(
                read_submissions(stream, client.deployment.app, saga, is_known), start=1
            ):
                if count % _PROGRESS_EVERY == 0:
                    progress("checking", count, 0)
        except DefiniteError as error:
            raise DefiniteError(
                error.code, f"{file}: {error.message}; nothing was submitted"
            ) from None
        except (OSError, EOFError, lzma.LZMAError) as error:
            raise _unreadable(file, error) from None
    if not count:
        raise DefiniteError(ErrorCode.INVALID_INPUT, f"{file}: the file has no transaction")
    return count


@contextmanager
def _known_keys(client: "Client") -> Iterator[Callable[[str], bool]]:
    """Return whether the log has a transaction with a key; opens the log when first asked."""
    with ExitStack() as stack:
        logs: list[LogReader] = []

        def is_known(key: str) -> bool:
            if not logs:
                log = LogReader(place_at(client.deployment.data_dir).read_log())
                logs.append(stack.enter_context(closing(log)))
            return logs[0].by_key(key) is not None

        yield is_known


@contextmanager
def _open_twice(file: Path) -> Iterator[IO[bytes]]:
    """Open a file so that it can be read twice: a pipe is copied first, a packed file unpacked."""
    with ExitStack() as stack:
        try:
            source = sys.stdin.buffer if str(file) == "-" else stack.enter_context(file.open("rb"))
            if not source.seekable() or str(file) == "-":
                copy = stack.enter_context(tempfile.TemporaryFile())
                shutil.copyfileobj(source, copy)
                copy.seek(0)
                source = copy
            unpack = _DECOMPRESSORS.get(compression_of(source.read(8)))
            source.seek(0)
            stream = source if unpack is None else stack.enter_context(unpack(source))
        except OSError as error:
            raise _unreadable(file, error) from None
        yield stream


def _unreadable(file: Path, error: Exception) -> DefiniteError:
    return DefiniteError(ErrorCode.INVALID_INPUT, f"{file} cannot be read: {error}")
