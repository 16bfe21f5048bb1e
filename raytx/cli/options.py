"""Options that several commands share, and their interpretation."""

import functools
import inspect
import os
import sys
import time
from collections.abc import Callable
from contextlib import nullcontext
from dataclasses import dataclass, fields, is_dataclass
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any

import typer

from raytx.admin.typed_times import parse_age, parse_time, utc_remark
from raytx.app_code.import_path import named_path
from raytx.cli.dev.folder import DevFolder
from raytx.cli.output import Typed, print_note, report_errors, reserve_stdout
from raytx.deploy.connection.app_choice import needs_named_app, unnamed_app_error
from raytx.errors import RaytxError, invalid_input
from raytx.orchestrator.transaction_log.queries import STATES, TransactionQuery, check_query
from raytx.patience import stretched
from raytx.project.settings import read_project
from raytx.storage.engines import place_at
from raytx.storage.place import Place
from raytx.storage.postgres.url import find_url, has_password, is_url
from raytx.values.labels import parse_labels
from raytx.wire.statuses import ActorStatus, SentStatus, read_statuses

if TYPE_CHECKING:
    from raytx.client.client import Client

DATA_DEFAULT = Path("raytx-data")
SECONDS_MAX = 86_400.0
_STATUS_S = 2.0


def parse_data(text: str | Path) -> Path:
    """Parse `--data`, mapping a URL to its local directory."""
    if not is_url(text):
        return parse_directory(text, "--data")
    url = str(text)
    with report_errors(as_json="--json" in sys.argv):
        is_typed = url != os.environ.get("RAYTX_DATA") or any(url in word for word in sys.argv)
        if is_typed and has_password(url):
            raise invalid_input(
                "URL: other users can read a password on a command line: put the URL into "
                "RAYTX_DATA, or the password into PGPASSWORD or ~/.pgpass"
            )
        return place_at(url).path


def parse_directory(text: str | Path, field: str) -> Path:
    """Refuse empty text, such as an unset shell variable, which `Path` would read as `.`."""
    with report_errors(as_json="--json" in sys.argv):
        if not text:
            raise invalid_input(f"{field}: must not be empty: write . for this directory", field)
    return Path(text)


def _note_data(context: typer.Context, data: Path) -> Path:
    source = context.get_parameter_source("data")
    url = find_url(data)
    is_typed = source is not None and source.name == "COMMANDLINE"
    location = url.text if url else data
    Typed.data = location if is_typed else None
    DevFolder(data).share_variables()
    return data


Data = Annotated[
    Path,
    typer.Option(
        "--data",
        metavar="DIR",
        envvar="RAYTX_DATA",
        help="Data directory of the deployment, or its postgresql:// URL.",
        callback=_note_data,
        parser=parse_data,
    ),
]
AppPath = Annotated[
    str | None,
    typer.Option(
        "--app",
        metavar="MODULE:ATTRIBUTE",
        help="Import path of the app. Defaults to the app that was last deployed.",
    ),
]
WorkingDir = Annotated[
    Path | None,
    typer.Option(
        metavar="DIR",
        exists=True,
        file_okay=False,
        help="Folder with the app's code. With up, only for a cluster whose nodes lack it.",
    ),
]
Json = Annotated[bool, typer.Option("--json", help="Print JSON on stdout instead of text.")]
AnswerTimeout = Annotated[
    float, typer.Option(min=0.1, max=SECONDS_MAX, help="Seconds to wait for the answer.")
]
ActorTimeout = Annotated[
    float | None,
    typer.Option(
        min=0.1,
        max=SECONDS_MAX,
        help="Seconds to wait for each actor (5, or more on a busy machine).",
    ),
]
TransactionId = Annotated[
    str, typer.Argument(metavar="ID", help="Transaction id, id prefix or key.")
]


def option(metavar: str, about: str) -> Any:
    """Declare an option whose value is shown as `metavar` in the help."""
    return typer.Option(metavar=metavar, help=about)


def flow_option(about: str) -> Any:
    """Declare `--flow NAME`."""
    return typer.Option("--flow", metavar="NAME", help=about)


@dataclass(frozen=True, kw_only=True)
class Filters:
    """The options that select transactions in `list`, `watch`, `retry` and `cancel`."""

    state: Annotated[str | None, option("STATE", f"{', '.join(STATES)}, or open (not ended).")] = (
        None
    )
    saga: Annotated[str | None, flow_option("Name of the flow.")] = None
    code: Annotated[str | None, option("CODE", "Code of the abort or of a parked step.")] = None
    service: Annotated[
        str | None, option("NAME", "Service that caused the abort or has a parked step.")
    ] = None
    parked: Annotated[
        bool | None,
        typer.Option(help="Select transactions with, or without, a step that needs an operator."),
    ] = None
    sleeping: Annotated[
        bool | None, typer.Option(help="Select or exclude flows that wait for an event or a timer.")
    ] = None
    key: Annotated[
        str | None, option("KEY", "Business key (such as an order id) or idempotency key.")
    ] = None
    label: Annotated[
        list[str] | None, option("NAME=VALUE", "A label that the transaction has; can be repeated.")
    ] = None
    since: Annotated[
        str | None,
        option(
            "TIME",
            "Started at or after this time or date (UTC unless it has an offset), "
            "or within this period: 90s, 15m, 2h, 1d.",
        ),
    ] = None
    until: Annotated[
        str | None, option("TIME", "Started at or before this time, or by the end of this date.")
    ] = None
    older_than: Annotated[
        str | None, option("AGE", "Started more than this long ago: 90s, 15m, 2h, 1d.")
    ] = None

    @property
    def given(self) -> list[str]:
        names = (name for name, value in vars(self).items() if value is not None)
        return [f"--{name.replace('_', '-')}" for name in names]

    def query(self, **more: Any) -> TransactionQuery:
        """Build the query. Print a note if a time was read as UTC but may be meant as local."""
        if self.until is not None and self.older_than is not None:
            raise invalid_input(
                "--until and --older-than both set the latest start time: use only one of them"
            )
        until_ms = parse_time("--until", self.until, last=True)
        if self.older_than is not None:
            age_ms = parse_age("--older-than", self.older_than)
            until_ms = max(time.time_ns() // 1_000_000 - age_ms, 0)
        state = self.state and self.state.lower()
        if state and state not in {*STATES, "open"}:
            raise invalid_input(
                f"--state must be one of {', '.join(STATES)}, open; got {self.state!r}"
            )
        print_note(utc_remark("--since", self.since) or utc_remark("--until", self.until))
        since_ms = parse_time("--since", self.since)
        names = ("code", "service", "parked", "sleeping", "key")
        same = {name: getattr(self, name) for name in names}
        same["labels"] = parse_labels(self.label, "--label") if self.label else None
        query = TransactionQuery(
            state=state, flow=self.saga, since_ms=since_ms, until_ms=until_ms, **same, **more
        )
        return check_query(query)


@dataclass(frozen=True, kw_only=True)
class FiltersWithBatch(Filters):
    """The options of `list` and `retry`. In `cancel`, `--batch` has another meaning."""

    batch: Annotated[str | None, option("KEY", "Key of a batch, to select its children.")] = None

    def query(self, **more: Any) -> TransactionQuery:
        return super().query(batch=self.batch, **more)


def as_command(function: Callable[..., None]) -> Callable[..., None]:
    """Wrap a function for Typer, so that errors are reported and option groups are expanded.

    A parameter whose type is a dataclass, such as `Filters`, becomes one option per field.
    """
    signature = inspect.signature(function, eval_str=True)
    groups = {}
    parameters = list[inspect.Parameter]()
    for name, parameter in signature.parameters.items():
        kind: Any = parameter.annotation
        if isinstance(kind, type) and is_dataclass(kind):
            groups[name] = kind
            parameters += inspect.signature(kind, eval_str=True).parameters.values()
        else:
            parameters.append(parameter)

    @functools.wraps(function)
    def command(**arguments: Any) -> None:
        for name, kind in groups.items():
            arguments[name] = kind(
                **{field.name: arguments.pop(field.name) for field in fields(kind)}
            )
        as_json = arguments.get("as_json", False)
        with report_errors(as_json=as_json), reserve_stdout() if as_json else nullcontext():
            function(**arguments)

    command.__signature__ = signature.replace(parameters=parameters)  # type: ignore[attr-defined]
    return command


def cluster_folder(working_dir: Path | None, *, on_cluster: bool) -> str:
    """Return `--working-dir` or "", and raise if the deployment cannot use the directory."""
    if working_dir and not on_cluster:
        raise invalid_input(
            "--working-dir: only a deployment with --address and a postgresql:// URL uses this "
            "option; omit the option, and start the deployment in that folder"
        )
    return named_path(str(working_dir)) if working_dir else ""


def app_to_run(data: Path, chosen: str | None, folder: Path = Path()) -> str | None:
    """Return the app for a command that runs steps, submits orders or changes a database.

    None stands for the app that was last deployed, which the user has named then.
    """
    place = place_at(data)
    record = None if chosen or not place.path.is_dir() else place.record()
    if record is None or not needs_named_app(record):
        return chosen
    if path := read_project(folder).app:
        return path
    raise unnamed_app_error(record, "--app {}")


def open_client(data: Path, app_path: str | None = None) -> Client:
    """Connect to the running deployment; unlike `connect`, this never starts one."""
    # Commands that only read the databases need neither of these.
    from raytx.client.client import Client  # noqa: PLC0415
    from raytx.deploy.connection.attachment import attach  # noqa: PLC0415

    return Client(attach(data, app_path))


def actor_statuses(data: Path, timeout_s: float | None) -> list[SentStatus]:
    from raytx.deploy.connection.attachment import attach  # noqa: PLC0415 - as above

    deployment = attach(data)
    try:
        return deployment.statuses(timeout_s)
    finally:
        deployment.stop()


def statuses_if_running(place: Place) -> list[ActorStatus]:
    """Return the actors' statuses for a command that also works without a running deployment."""
    try:
        return read_statuses(
            actor_statuses(place.path, stretched(_STATUS_S)) if place.running() else []
        )
    except RaytxError as error:
        print_note(f"lock waits and failing steps are unknown: {error.message}")
        return []
