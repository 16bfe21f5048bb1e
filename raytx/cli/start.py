"""`raytx start`: hand the transactions of a JSON file to the deployment, and leave them to it."""

from collections import deque
from collections.abc import Iterable, Iterator
from typing import Annotated, Any

import typer

from raytx.admin.number_text import plural
from raytx.cli import output
from raytx.cli.options import (
    DATA_DEFAULT,
    SECONDS_MAX,
    AppPath,
    Data,
    Json,
    app_to_run,
    open_client,
)
from raytx.cli.output import EXIT_UNREACHABLE, EXIT_WRONG_USE
from raytx.cli.submit import (
    IN_FLIGHT_MAX,
    ROWS_MAX,
    File,
    FlowName,
    Submission,
    check_file,
    open_twice,
)
from raytx.client.client import Client
from raytx.client.handle import AnswerHandle
from raytx.errors import DefiniteError, RaytxError, invalid_input
from raytx.values.redaction import redact

Timeout = Annotated[
    float | None,
    typer.Option(min=0.1, max=SECONDS_MAX, help="Seconds to keep trying; by default, no limit."),
]
_EXIT_CODES = {"started": 0, "rejected": EXIT_WRONG_USE, "unknown": EXIT_UNREACHABLE}


def start(
    file: File,
    *,
    data: Data = DATA_DEFAULT,
    app: AppPath = None,
    flow: FlowName = None,
    timeout: Timeout = None,
    as_json: Json = False,
) -> None:
    """Store the transactions of a file, which then outlast outages; do not wait for outcomes.

    Each object in the file is {flow?, input, key, at?}, and a key that was started before starts
    nothing. Exit 2 means that an object is wrong. After exit 3, run the command again.

    To start a deployment, use `raytx up`.

    Example: raytx start orders.json --flow place_order
    """
    counts = dict.fromkeys(_EXIT_CODES, 0)
    failures = list[dict[str, Any]]()
    with open_twice(file) as stream, open_client(data, app_to_run(data, app)) as client:
        _, submissions = check_file(stream, file, client, flow, _check)
        for submission, error in _start_all(client, submissions, timeout):
            status = "rejected" if isinstance(error, DefiniteError) else "unknown"
            counts[status if error else "started"] += 1
            if error and (as_json or len(failures) < ROWS_MAX):
                failures.append(_failure(submission, status, error))
    output.print_result(counts | {"failures": failures}, _text(counts, failures), as_json=as_json)
    raise typer.Exit(max(code for name, code in _EXIT_CODES.items() if counts[name]))


def _check(submission: Submission) -> None:
    if submission.key is None:
        raise invalid_input('a start needs a key: write {"key": ..., "input": {...}}')
    if submission.deadline_ms is not None:
        raise invalid_input("deadline_ms: a start outlasts its deadline, so omit this member")


def _start_all(
    client: Client, submissions: Iterable[Submission], timeout_s: float | None
) -> Iterator[tuple[Submission, RaytxError | None]]:
    in_flight: deque[tuple[Submission, AnswerHandle[str]]] = deque()
    for one in submissions:
        if len(in_flight) == IN_FLIGHT_MAX:
            yield _result(*in_flight.popleft())
        try:
            key = one.key or ""
            handle = client.start(one.flow, one.input, key=key, at=one.at, timeout_s=timeout_s)
        except RaytxError as error:
            yield one, error
        else:
            in_flight.append((one, handle))
    yield from (_result(*pair) for pair in in_flight)


def _result(one: Submission, handle: AnswerHandle[str]) -> tuple[Submission, RaytxError | None]:
    try:
        handle.answer()
    except RaytxError as error:
        return one, error
    return one, None


def _failure(one: Submission, status: str, error: RaytxError) -> dict[str, Any]:
    reason = {"code": str(error.code), "message": redact(error.message)}
    return {"line": one.line, "key": one.key, "status": status.upper(), **reason}


def _text(counts: dict[str, int], failures: list[dict[str, Any]]) -> str:
    lines = [f"line {one['line']}: {one['code']}: {one['message']}" for one in failures]
    summary = ", ".join(f"{count:,} {name}" for name, count in counts.items() if count)
    return "\n".join([*lines, f"{plural(sum(counts.values()), 'transaction')}: {summary}"])
