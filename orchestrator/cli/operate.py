"""The commands that change transactions, sagas and services, and `raytx acts`, which lists them.

`retry`, `cancel` and `resolve` act on transactions; `pause` and `resume` on a saga or a service.
The log stores every operator action, with who, when and why, before it is carried out.
"""

import getpass
import os
import socket
from contextlib import closing
from pathlib import Path
from typing import Annotated, Any

import msgspec
import typer
from rich.text import Text

from raytx.orchestrator.admin.operator import Selection
from raytx.orchestrator.cli.options import (
    DATA_DEFAULT,
    SECONDS_MAX,
    CodeFilter,
    Data,
    Json,
    KeyFilter,
    OlderFilter,
    ParkedFilter,
    SagaFilter,
    ServiceFilter,
    SinceFilter,
    StateFilter,
    TransactionId,
    UntilFilter,
    build_query,
    existing,
)
from raytx.orchestrator.cli.output import (
    EXIT_BAD,
    EXIT_UNREACHABLE,
    make_table,
    print_note,
    print_result,
    report_errors,
)
from raytx.orchestrator.errors import DefiniteError, ErrorCode
from raytx.orchestrator.storage.place import Place
from raytx.orchestrator.telemetry.event_log import iso
from raytx.orchestrator.transaction_log.names import (
    correct_names,
    deployed_names,
    unknown_code_hint,
)
from raytx.orchestrator.transaction_log.queries import LIMIT_MAX, TransactionQuery
from raytx.orchestrator.transaction_log.reader import LogReader
from raytx.orchestrator.values.redaction import redact

Ids = Annotated[
    list[str] | None,
    typer.Argument(
        metavar="[ID]...",
        help="Transaction ids, their first digits, or keys; without any, filters select.",
    ),
]
DryRun = Annotated[
    bool, typer.Option("--dry-run", help="Only list the transactions; change nothing.")
]
Yes = Annotated[
    bool, typer.Option("--yes", "-y", help="Do not ask for confirmation of what filters select.")
]
Reason = Annotated[
    str, typer.Option("--reason", metavar="TEXT", help="Why; stored with the operator action.")
]
Who = Annotated[
    str | None, typer.Option("--who", metavar="NAME", help="Who does this; by default user@host.")
]
Timeout = Annotated[
    float,
    typer.Option("--timeout", min=0.1, max=SECONDS_MAX, help="Seconds to wait for the result."),
]
Limit = Annotated[
    int, typer.Option("--limit", min=1, max=LIMIT_MAX, help="At most so many, the newest first.")
]
PausedSaga = Annotated[str | None, typer.Option("--saga", metavar="NAME", help="Name of a saga.")]
PausedService = Annotated[
    str | None, typer.Option("--service", metavar="NAME", help="Name of a service.")
]


def retry(
    ids: Ids = None,
    *,
    data: Data = DATA_DEFAULT,
    state: StateFilter = None,
    saga: SagaFilter = None,
    code: CodeFilter = None,
    service: ServiceFilter = None,
    parked: ParkedFilter = None,
    key: KeyFilter = None,
    since: SinceFilter = None,
    until: UntilFilter = None,
    older_than: OlderFilter = None,
    limit: Limit = LIMIT_MAX,
    dry_run: DryRun = False,
    yes: Yes = False,
    reason: Reason = "",
    who: Who = None,
    timeout: Timeout = 30.0,
    as_json: Json = False,
) -> None:
    """Retry waiting and parked steps now instead of at their next attempt.

    Filters without --state select open transactions.

    Example: raytx retry --parked --service payment --reason "payment is fixed"
    """
    with report_errors(as_json=as_json):
        selection = _selection(
            ids,
            state=state,
            saga=saga,
            code=code,
            service=service,
            parked=parked,
            key=key,
            since=since,
            until=until,
            older_than=older_than,
            limit=limit,
        )
        code_of_exit = _act(
            "retry",
            data,
            selection,
            dry_run=dry_run,
            confirmed=yes or bool(ids),
            reason=reason,
            who=who,
            timeout_s=timeout,
            as_json=as_json,
        )
    raise typer.Exit(code_of_exit)


def cancel(
    ids: Ids = None,
    *,
    data: Data = DATA_DEFAULT,
    state: StateFilter = None,
    saga: SagaFilter = None,
    code: CodeFilter = None,
    service: ServiceFilter = None,
    parked: ParkedFilter = None,
    key: KeyFilter = None,
    since: SinceFilter = None,
    until: UntilFilter = None,
    older_than: OlderFilter = None,
    limit: Limit = LIMIT_MAX,
    dry_run: DryRun = False,
    yes: Yes = False,
    reason: Reason = "",
    who: Who = None,
    timeout: Timeout = 30.0,
    as_json: Json = False,
) -> None:
    """Abort undecided transactions; exit 1 if one has already committed.

    Filters without --state select undecided transactions.

    Example: raytx cancel --saga place_order --older-than 10s --dry-run
    """
    with report_errors(as_json=as_json):
        selection = _selection(
            ids,
            state=state,
            saga=saga,
            code=code,
            service=service,
            parked=parked,
            key=key,
            since=since,
            until=until,
            older_than=older_than,
            limit=limit,
        )
        code_of_exit = _act(
            "cancel",
            data,
            selection,
            dry_run=dry_run,
            confirmed=yes or bool(ids),
            reason=reason,
            who=who,
            timeout_s=timeout,
            as_json=as_json,
        )
    raise typer.Exit(code_of_exit)


def resolve(
    transaction: TransactionId,
    step: Annotated[str, typer.Argument(metavar="STEP", help="The parked step.")],
    *,
    reason: Annotated[
        str,
        typer.Option(
            "--reason",
            metavar="TEXT",
            help="What was done by hand; stored with the operator action.",
        ),
    ],
    data: Data = DATA_DEFAULT,
    who: Who = None,
    timeout: Timeout = 30.0,
    as_json: Json = False,
) -> None:
    """Mark a parked step as done after you have committed it or rolled it back by hand.

    Only a step of a decided transaction can be resolved; exit 1 if it is refused.

    Example: raytx resolve 01a20528b877ed0000000100000003e2 pay --reason "refunded, ticket 4711"
    """
    with report_errors(as_json=as_json):
        from raytx.orchestrator.admin.operator import Operator  # noqa: PLC0415
        from raytx.orchestrator.client.client import Client  # noqa: PLC0415
        from raytx.orchestrator.deploy.attachment import attach  # noqa: PLC0415

        with Client(attach(data)) as client:
            result = Operator(client, timeout).resolve(
                transaction, step, who=who or default_operator(), reason=reason
            )
        _print_results([result], as_json=as_json)
    raise typer.Exit(exit_code([result]))


def pause(
    *,
    reason: Annotated[
        str, typer.Option("--reason", metavar="TEXT", help="Why; callers that are refused see it.")
    ],
    saga: PausedSaga = None,
    service: PausedService = None,
    data: Data = DATA_DEFAULT,
    who: Who = None,
    timeout: Timeout = 30.0,
    as_json: Json = False,
) -> None:
    """Refuse new transactions of a saga, or that need a service, until `raytx resume`.

    Open transactions continue, but nothing new is prepared or performed at a paused service.

    Example: raytx pause --service payment --reason "the bank is being migrated"
    """
    with report_errors(as_json=as_json):
        changed = _change_pause(
            "pause",
            data,
            timeout,
            saga=saga,
            service=service,
            reason=reason,
            who=who or default_operator(),
        )
        what = f"saga {saga}" if saga else f"service {service}"
        print_result(
            {"saga": saga, "service": service, "paused": True, "changed": changed},
            f"{what} is paused" if changed else f"{what} was already paused",
            as_json=as_json,
        )


def resume(
    *,
    saga: PausedSaga = None,
    service: PausedService = None,
    reason: Reason = "",
    data: Data = DATA_DEFAULT,
    who: Who = None,
    timeout: Timeout = 30.0,
    as_json: Json = False,
) -> None:
    """End a pause of a saga or a service.

    Example: raytx resume --service payment
    """
    with report_errors(as_json=as_json):
        changed = _change_pause(
            "resume",
            data,
            timeout,
            saga=saga,
            service=service,
            reason=reason,
            who=who or default_operator(),
        )
        what = f"saga {saga}" if saga else f"service {service}"
        print_result(
            {"saga": saga, "service": service, "paused": False, "changed": changed},
            f"{what} is resumed" if changed else f"{what} was not paused",
            as_json=as_json,
        )


def acts(
    transaction: Annotated[
        str | None, typer.Argument(metavar="ID", help="Only actions on this transaction.")
    ] = None,
    *,
    data: Data = DATA_DEFAULT,
    limit: Annotated[int, typer.Option(min=1, max=LIMIT_MAX, help="At most so many.")] = 100,
    as_json: Json = False,
) -> None:
    """List operator actions, the newest first; works with the deployment up or down.

    Example: raytx acts --limit 20
    """
    with report_errors(as_json=as_json):
        with closing(LogReader(existing(data).read_log())) as log:
            found = log.acts(transaction and log.identify(transaction, "ID"), limit)
        table = make_table("time", "who", "action", "on", "step", "reason")
        plain = []
        for one in found:
            act = one.act
            on = act.transaction or (f"saga {act.saga}" if act.saga else f"service {act.service}")
            cells = (
                iso(one.stored_ms),
                str(redact(act.who)),
                act.kind.name.lower(),
                on,
                act.step,
                str(redact(act.reason)),
            )
            table.add_row(*map(Text, cells))
            plain.append(
                {
                    "number": one.number,
                    "stored_ms": one.stored_ms,
                    "act": act.kind.name.lower(),
                    "who": redact(act.who),
                    "reason": redact(act.reason),
                    "at_ms": act.at_ms,
                    "transaction": act.transaction,
                    "step": act.step,
                    "saga": act.saga,
                    "service": act.service,
                }
            )
        print_result(
            {"acts": plain}, table if found else "no operator actions are stored", as_json=as_json
        )


def default_operator() -> str:
    """Return user@host, which names the operator where `--who` is not given."""
    try:
        user = getpass.getuser()
    except (KeyError, OSError):
        # The user of a container may have no name.
        user = f"uid{os.getuid()}"
    return f"{user}@{socket.gethostname()}"


def exit_code(results: list[Any]) -> int:
    """Return the exit code of the worst result: unknown, then refused, then done."""
    done = {str(one.done) for one in results}
    return EXIT_UNREACHABLE if "unknown" in done else EXIT_BAD if "refused" in done else 0


def _selection(ids: list[str] | None, **filters: Any) -> Selection:
    limit = filters.pop("limit")
    given = [f"--{name.replace('_', '-')}" for name, value in filters.items() if value is not None]
    if ids and given:
        raise DefiniteError(ErrorCode.INVALID_INPUT, f"{given[0]}: give either ids or filters")
    if not ids and not given:
        raise DefiniteError(
            ErrorCode.INVALID_INPUT,
            "give transaction ids, or a filter such as --parked or --state open",
        )
    return ids or build_query(limit=limit, **filters)


def _act(
    name: str,
    data: Path,
    selection: Selection,
    *,
    dry_run: bool,
    confirmed: bool,
    reason: str,
    who: str | None,
    timeout_s: float,
    as_json: bool,
) -> int:
    """Retry or cancel transactions, print the results, and return the exit code."""
    from raytx.orchestrator.admin.operator import Operator  # noqa: PLC0415
    from raytx.orchestrator.client.client import Client  # noqa: PLC0415
    from raytx.orchestrator.deploy.attachment import attach  # noqa: PLC0415

    with Client(attach(data)) as client:
        if isinstance(selection, TransactionQuery) and selection.code:
            _note_unknown_code(client.deployment.place, selection)
        act = getattr(Operator(client, timeout_s), name)
        if not dry_run and not confirmed:
            found = act(selection, who=who or default_operator(), reason=reason, dry_run=True)
            if found and not typer.confirm(f"{name} {len(found)} transactions?", err=True):
                raise DefiniteError(
                    ErrorCode.INVALID_INPUT,
                    "not confirmed, nothing was changed (--dry-run lists the transactions)",
                )
            # Exactly the confirmed transactions, and none that has matched the filters since.
            selection = [one.transaction for one in found]
        results = act(selection, who=who or default_operator(), reason=reason, dry_run=dry_run)
    _print_results(results, as_json=as_json)
    return exit_code(results)


def _note_unknown_code(place: Place, query: TransactionQuery) -> None:
    with closing(LogReader(place.read_log())) as log:
        query = correct_names(query, log, lambda: deployed_names(place))
        print_note(unknown_code_hint(query.code, log))


def _change_pause(name: str, data: Path, timeout_s: float, **arguments: str | None) -> bool:
    """Pause or resume; return whether that changed anything."""
    from raytx.orchestrator.admin.operator import Operator  # noqa: PLC0415
    from raytx.orchestrator.client.client import Client  # noqa: PLC0415
    from raytx.orchestrator.deploy.attachment import attach  # noqa: PLC0415

    with Client(attach(data)) as client:
        return bool(getattr(Operator(client, timeout_s), name)(**arguments))


def _print_results(results: list[Any], *, as_json: bool) -> None:
    counts: dict[str, int] = {}
    table = make_table("transaction", "saga", "state before", "result", "code", "message")
    for one in results:
        counts[one.done] = counts.get(one.done, 0) + 1
        cells = (
            one.transaction,
            one.saga,
            one.state,
            str(one.done).replace("_", " "),
            one.code,
            str(redact(one.message)),
        )
        table.add_row(*map(Text, cells))
    plain = [redact(msgspec.to_builtins(one)) | {"transaction": one.transaction} for one in results]
    print_result(
        {"counts": counts, "transactions": plain},
        table if results else "no transaction matches",
        as_json=as_json,
    )
