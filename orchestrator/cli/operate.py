"""Operator actions `retry`, `cancel`, `resolve`, `pause` and `resume`, and `acts` to list them."""

import getpass
import os
import socket
from collections import Counter
from collections.abc import Callable, Iterator
from contextlib import closing, contextmanager
from functools import partial
from pathlib import Path
from typing import Annotated, Any

import msgspec
import typer
from msgspec.structs import replace
from rich.text import Text

from raytx.orchestrator.admin.number_text import plural
from raytx.orchestrator.admin.operator import ActionResult, Operator, Selection, with_defaults
from raytx.orchestrator.cli.options import (
    DATA_DEFAULT,
    SECONDS_MAX,
    Data,
    Filters,
    Json,
    TransactionId,
    existing,
    with_filters,
)
from raytx.orchestrator.cli.output import (
    EXIT_BAD,
    EXIT_UNREACHABLE,
    make_table,
    print_note,
    print_result,
    report_errors,
)
from raytx.orchestrator.errors import invalid_input
from raytx.orchestrator.storage.engines import place_at
from raytx.orchestrator.storage.log_rows import StoredAct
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

Reason = Annotated[
    str, typer.Option("--reason", metavar="TEXT", help="Reason, stored with the action.")
]
Who = Annotated[
    str | None,
    typer.Option("--who", metavar="NAME", help="Operator's name. Defaults to user@host."),
]
Timeout = Annotated[
    float,
    typer.Option("--timeout", min=0.1, max=SECONDS_MAX, help="Seconds to wait for the result."),
]
PausedSaga = Annotated[str | None, typer.Option("--saga", metavar="NAME", help="Name of a saga.")]
PausedService = Annotated[
    str | None, typer.Option("--service", metavar="NAME", help="Name of a service.")
]


def _bulk_command(name: str, about: str) -> Callable[..., None]:
    def command(
        ids: Annotated[
            list[str] | None,
            typer.Argument(
                metavar="[ID]...",
                help="Transaction ids, id prefixes or keys. Omit them to use filters.",
            ),
        ] = None,
        *,
        data: Data = DATA_DEFAULT,
        filters: Filters,
        limit: Annotated[
            int, typer.Option(min=1, max=LIMIT_MAX, help="Maximum number, newest first.")
        ] = LIMIT_MAX,
        dry_run: Annotated[
            bool, typer.Option("--dry-run", help="List the transactions without changing them.")
        ] = False,
        yes: Annotated[
            bool, typer.Option("--yes", "-y", help="Skip the confirmation prompt.")
        ] = False,
        reason: Reason = "",
        who: Who = None,
        timeout: Timeout = 30.0,
        as_json: Json = False,
    ) -> None:
        with report_errors(as_json=as_json):
            selection = _selection(ids, filters, limit)
            with _operator(data, timeout) as operator:
                if isinstance(selection, TransactionQuery) and selection.code:
                    _note_unknown_code(place_at(data), selection)
                if name == "cancel":
                    _note_omitted_sleepers(operator, selection)
                act = partial(getattr(operator, name), who=who or default_operator(), reason=reason)
                if not (dry_run or yes or ids):
                    selection = _confirmed(name, act(selection, dry_run=True))
                results = act(selection, dry_run=dry_run)
            _print_results(results, as_json=as_json)
        raise typer.Exit(exit_code(results))

    command.__doc__ = about
    return with_filters(command)


retry = _bulk_command(
    "retry",
    """Retry waiting and parked steps now instead of at their next attempt.

    Without --state, filters select open transactions.

    Example: raytx retry --parked --service payment --reason "payment is fixed"
    """,
)
cancel = _bulk_command(
    "cancel",
    """Abort undecided transactions; exit 1 if one has already committed.

    Without --state, filters select undecided transactions. Flows that wait for an event or a timer
    are selected only by id, by --key or with --sleeping.

    Example: raytx cancel --saga place_order --older-than 10s --dry-run
    """,
)


def resolve(
    transaction: TransactionId,
    step: Annotated[str, typer.Argument(metavar="STEP", help="The parked step.")],
    *,
    reason: Annotated[
        str,
        typer.Option(
            "--reason", metavar="TEXT", help="What you did manually; stored with the action."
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
        with _operator(data, timeout) as operator:
            result = operator.resolve(
                transaction, step, who=who or default_operator(), reason=reason
            )
        _print_results([result], as_json=as_json)
    raise typer.Exit(exit_code([result]))


def pause(
    *,
    reason: Annotated[
        str, typer.Option("--reason", metavar="TEXT", help="Reason, shown to rejected callers.")
    ],
    saga: PausedSaga = None,
    service: PausedService = None,
    data: Data = DATA_DEFAULT,
    who: Who = None,
    timeout: Timeout = 30.0,
    as_json: Json = False,
) -> None:
    """Reject new transactions of a saga, or those that need a service, until `raytx resume`.

    Open transactions continue, but nothing new is prepared or performed at a paused service.

    Example: raytx pause --service payment --reason "the bank is being migrated"
    """
    with report_errors(as_json=as_json), _operator(data, timeout) as operator:
        who = who or default_operator()
        changed = operator.pause(saga=saga, service=service, who=who, reason=reason)
    text = f"{_target(saga, service)} {'is' if changed else 'was already'} paused"
    result = {"saga": saga, "service": service, "paused": True, "changed": changed}
    print_result(result, text, as_json=as_json)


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
    """Resume a paused saga or service.

    Example: raytx resume --service payment
    """
    with report_errors(as_json=as_json), _operator(data, timeout) as operator:
        who = who or default_operator()
        changed = operator.resume(saga=saga, service=service, who=who, reason=reason)
    text = f"{_target(saga, service)} {'is resumed' if changed else 'was not paused'}"
    result = {"saga": saga, "service": service, "paused": False, "changed": changed}
    print_result(result, text, as_json=as_json)


def acts(
    transaction: Annotated[
        str | None, typer.Argument(metavar="ID", help="Only actions on this transaction.")
    ] = None,
    *,
    data: Data = DATA_DEFAULT,
    limit: Annotated[
        int, typer.Option(min=1, max=LIMIT_MAX, help="Maximum number of actions.")
    ] = 100,
    as_json: Json = False,
) -> None:
    """List operator actions, newest first. The deployment need not be running.

    Example: raytx acts --limit 20
    """
    with report_errors(as_json=as_json), closing(LogReader(existing(data).read_log())) as log:
        found = log.acts(transaction and log.identify(transaction, "ID"), limit)
    plain = [_action_json(one) for one in found]
    table = make_table("time", "who", "action", "on", "step", "reason")
    for one in plain:
        on = one["transaction"] or _target(one["saga"], one["service"])
        cells = (iso(one["stored_ms"]), one["who"], one["act"], on, one["step"], one["reason"])
        table.add_row(*map(Text, cells))
    print_result(
        {"acts": plain}, table if found else "no operator actions are stored", as_json=as_json
    )


def default_operator() -> str:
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


@contextmanager
def _operator(data: Path, timeout_s: float) -> Iterator[Operator]:
    from raytx.orchestrator.client.client import Client  # noqa: PLC0415
    from raytx.orchestrator.deploy.attachment import attach  # noqa: PLC0415

    with Client(attach(data)) as client:
        yield Operator(client, timeout_s)


def _selection(ids: list[str] | None, filters: Filters, limit: int) -> Selection:
    if ids and filters.given:
        raise invalid_input(f"{filters.given[0]}: give either ids or filters")
    if not ids and not filters.given:
        raise invalid_input("give transaction ids, or a filter such as --parked or --state open")
    return ids or filters.query(limit=limit)


def _confirmed(action: str, found: list[ActionResult]) -> list[str]:
    """Ask for confirmation and return the ids, so that later matches are not affected."""
    if found and not typer.confirm(f"{action} {plural(len(found), 'transaction')}?", err=True):
        raise invalid_input("not confirmed, nothing was changed (--dry-run lists the transactions)")
    return [one.transaction for one in found]


def _target(saga: str | None, service: str | None) -> str:
    return f"saga {saga}" if saga else f"service {service}"


def _action_json(stored: StoredAct) -> dict[str, Any]:
    act = stored.act
    return {
        "number": stored.number,
        "stored_ms": stored.stored_ms,
        "act": act.kind.name.lower(),
        "who": redact(act.who),
        "reason": redact(act.reason),
        **{
            name: getattr(act, name) for name in ("at_ms", "transaction", "step", "saga", "service")
        },
    }


def _note_unknown_code(place: Place, query: TransactionQuery) -> None:
    with closing(LogReader(place.read_log())) as log:
        query = correct_names(query, log, lambda: deployed_names(place))
        print_note(unknown_code_hint(query.code, log))


def _note_omitted_sleepers(operator: Operator, selection: Selection) -> None:
    if not isinstance(selection, TransactionQuery) or selection.sleeping is not None:
        return
    query = with_defaults(selection, "preparing")
    assert isinstance(query, TransactionQuery)
    if query.sleeping is False and operator.select(replace(query, sleeping=True, limit=1)):
        print_note("sleeping flows also match, but are not selected: use --sleeping to cancel them")


def _print_results(results: list[ActionResult], *, as_json: bool) -> None:
    rows = (
        (
            one.transaction,
            one.saga,
            one.state,
            one.done.replace("_", " "),
            one.code,
            redact(one.message),
        )
        for one in results
    )
    table = make_table(
        "transaction", "saga", "state before", "result", "code", "message", rows=rows
    )
    plain = [redact(msgspec.to_builtins(one)) | {"transaction": one.transaction} for one in results]
    print_result(
        {"counts": Counter(one.done for one in results), "transactions": plain},
        table if results else "no matching transactions",
        as_json=as_json,
    )
