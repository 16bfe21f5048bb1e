"""An operator's acts, from `retry` and `cancel` to `catch-up`, and their list, `acts`."""

import getpass
import math
import os
import socket
from collections import Counter
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from functools import partial
from typing import Annotated, Any, NoReturn

import msgspec
import typer
from msgspec.structs import replace
from pydantic import BaseModel
from rich.console import Group, RenderableType
from rich.text import Text

from raytx.admin.act_groups import ActGroup, ActPage, grouped_acts
from raytx.admin.action_results import ActionStatus
from raytx.admin.deployed import deployed_app, deployed_names, existing, open_log
from raytx.admin.number_text import plural
from raytx.admin.operator import (
    TIMEOUT_S,
    ActionResult,
    Operator,
    Selection,
    series_selection,
    with_defaults,
)
from raytx.admin.statements import is_meant
from raytx.admin.timeline.history import timeline
from raytx.admin.timeline.pivots import result_model_of
from raytx.cli.options import (
    DATA_DEFAULT,
    AnswerTimeout,
    Data,
    Filters,
    FiltersWithBatch,
    Json,
    TransactionId,
    flow_option,
    open_client,
    option,
)
from raytx.cli.output import (
    EXIT_BAD,
    EXIT_UNREACHABLE,
    complete_commands,
    make_table,
    print_note,
    print_result,
    progress_bar,
)
from raytx.client.conversions import refuse_booleans
from raytx.errors import ErrorCode, invalid_input
from raytx.orchestrator.transaction_log.names import correct_names, unknown_code_hint
from raytx.orchestrator.transaction_log.queries import LIMIT_MAX, TransactionQuery
from raytx.storage.engines import place_at
from raytx.storage.log_rows import StoredAct
from raytx.storage.place import Place
from raytx.telemetry.event_log import iso
from raytx.values.json_documents import parse_json
from raytx.values.redaction import redact

Reason = Annotated[str, option("TEXT", "Reason, stored with the action.")]
Ids = Annotated[
    list[str] | None,
    typer.Argument(
        metavar="[ID]...", help="Transaction ids, id prefixes or keys. Omit them to use filters."
    ),
]
DryRun = Annotated[
    bool, typer.Option("--dry-run", help="List the transactions without changing them.")
]
Limit = Annotated[int, typer.Option(min=1, max=LIMIT_MAX, help="Maximum number, newest first.")]
Yes = Annotated[bool, typer.Option("--yes", "-y", help="Skip the confirmation prompt.")]
Who = Annotated[str | None, option("NAME", "Operator's name. Defaults to user@host.")]
LookedUpStep = Annotated[str, option("STEP", "With --not-served: the step that you looked up.")]
Attempt = Annotated[
    int, typer.Option(min=1, metavar="N", help="The attempt of the call that you looked up.")
]
PausedFlow = Annotated[str | None, flow_option("Name of a flow.")]
FlowName = Annotated[str, typer.Argument(metavar="FLOW", help="Name of a flow.")]
PausedService = Annotated[str | None, option("NAME", "Name of a service.")]


@dataclass(frozen=True, kw_only=True)
class Acting:
    """The options of every operator action."""

    data: Data = DATA_DEFAULT
    who: Who = None
    timeout: AnswerTimeout = TIMEOUT_S

    @property
    def name(self) -> str:
        return self.who or default_operator()

    @contextmanager
    def operator(self) -> Iterator[Operator]:
        with open_client(self.data) as client:
            yield Operator(client, self.timeout)


def retry(
    ids: Ids = None,
    *,
    filters: FiltersWithBatch,
    limit: Limit = LIMIT_MAX,
    served: Annotated[
        list[str] | None,
        option("STEP", "After a restore: a step that a provider has served; name all of them."),
    ] = None,
    not_served: Annotated[
        bool, typer.Option("--not-served", help="State that the providers have no record of it.")
    ] = False,
    rollbacks_of: Annotated[
        str | None, option("SERVICE", "With --not-served: send only this service's rollbacks.")
    ] = None,
    step: LookedUpStep = "",
    attempt: Attempt = 1,
    dry_run: DryRun = False,
    yes: Yes = False,
    reason: Reason = "",
    acting: Acting,
    as_json: Json = False,
) -> None:
    """Retry waiting and parked steps now instead of at their next attempt.

    Without --state, filters select open transactions. With --served, a transaction commits together
    with those steps or is parked again. With --not-served, it may also abort.

    A step that is parked with E_KEY_FORGOTTEN needs --not-served, which allows one more attempt.
    `raytx show` says what to look up first, and has the whole command. With --rollbacks-of, the
    statement covers all such rollbacks of one service, also in sleeping flows, and no other call.

    Example: raytx retry --parked --service payment --reason "payment is fixed"
    """
    if served and not_served:
        raise invalid_input("--served and --not-served contradict each other: choose one")
    is_unfiltered = rollbacks_of is not None and not (ids or filters.given)
    selection = filters.query(limit=limit) if is_unfiltered else selection_of(ids, filters, limit)
    steps = [] if not_served else served or None
    options = {"reason": reason, "served": steps, "step": step, "attempt": attempt}
    options["rollbacks_of"] = rollbacks_of
    results = _act_on("retry", selection, acting, dry_run=dry_run, yes=yes, **options)
    _exit_with(results, as_json=as_json)


def cancel(
    ids: Ids = None,
    *,
    filters: Filters,
    limit: Limit = LIMIT_MAX,
    dry_run: DryRun = False,
    yes: Yes = False,
    reason: Reason = "",
    series: Annotated[
        bool, typer.Option("--series", help="Let no descendant run the same flow again.")
    ] = False,
    not_served: Annotated[
        bool, typer.Option("--not-served", help="The provider lacks the awaited perform_ step.")
    ] = False,
    step: LookedUpStep = "",
    attempt: Attempt = 1,
    batch: Annotated[
        bool, typer.Option("--batch", help="Cancel all open children of the batch with this key.")
    ] = False,
    acting: Acting,
    as_json: Json = False,
) -> None:
    """Abort undecided transactions; exit 1 if one has already committed.

    Without --state, filters select undecided transactions. Flows that wait for an event or a timer
    are selected only by id, by --key or with --sleeping. A flow that has awaited a perform_ step
    cannot be cancelled, unless that step has may_abort or was not served.

    Example: raytx cancel --flow place_order --older-than 10s --dry-run
    """
    selection = selection_of(ids, filters, limit)
    options = {"reason": reason, "series": series, "not_served": not_served, "batch": batch}
    options |= {"step": step, "attempt": attempt}
    results = _act_on("cancel", selection, acting, dry_run=dry_run, yes=yes, **options)
    if batch and not (as_json or dry_run):
        # A batch may have 100,000 children, so list only those that need a look.
        others = [result for result in results if result.done != ActionStatus.DONE]
        typer.echo(f"cancelled {len(results) - len(others):,} of {len(results):,} open children")
        if not others:
            return
        results = others
    _exit_with(results, as_json=as_json)


def resolve(
    transaction: TransactionId,
    step: Annotated[str | None, typer.Argument(metavar="[STEP]", help="The parked step.")] = None,
    *,
    reason: Annotated[str, option("TEXT", "What you did manually; stored with the action.")],
    result: Annotated[
        str | None, option("JSON", "The result of an awaited perform_ step that was served.")
    ] = None,
    attempt: Attempt = 1,
    acting: Acting,
    as_json: Json = False,
) -> None:
    """Mark a parked step as done after you have committed it or rolled it back by hand.

    Before the transaction's decision, only two kinds of step can be resolved. One is a step of a
    failed tx.attempt() block whose rollback has failed. The other is a perform_ step whose answer
    was lost. With the --result of such a step, its flow continues without calling the provider
    again.

    Without STEP, the command aborts a transaction that is parked with E_FAILOVER, or is parked or
    asleep after a perform_ step. It sends no rollback to providers, so that a captured payment
    stands. If the database of a DatabaseService has committed the transaction, it ends as committed
    instead. The command exits 1 if the resolution is refused.

    Example: raytx resolve 01a20528b877ed0000000100000003e2 pay --reason "refunded, ticket 4711"
    """
    found = ... if result is None else parse_json(result, "--result")
    with acting.operator() as operator:
        if result is not None and step:
            models = _result_models(place_at(acting.data), transaction, step)
            refuse_booleans("--result", models, found)
        done = operator.resolve(
            transaction, step, who=acting.name, reason=reason, result=found, attempt=attempt
        )
    _exit_with([done], as_json=as_json)


def forget(
    ids: Ids = None,
    *,
    filters: Filters,
    dry_run: DryRun = False,
    yes: Yes = False,
    compact: Annotated[
        bool, typer.Option(help="Rebuild the SQLite databases, or renew PostgreSQL's statistics.")
    ] = True,
    reason: Reason = "",
    acting: Acting,
    as_json: Json = False,
) -> None:
    """Erase the personal content of ended transactions; exit 1 if a match is still open.

    Inputs, requests, results, events, messages and labels are erased in the log and in every
    ledger. Keys, outcomes and the state of the services stay. An erasure cannot be undone.

    A transaction with late rollbacks is reported as pending, and is erased after the last one.

    Example: raytx forget --label customer=ann@example.org --reason "ticket 4711" --dry-run
    """
    selection = selection_of(ids, filters, LIMIT_MAX)
    with acting.operator() as operator:
        act = partial(operator.forget, selection, who=acting.name, reason=reason)
        if not (dry_run or yes or ids):
            # The filter is applied again, so that transactions that end meanwhile are erased too.
            confirmed("forget", act(dry_run=True))
        with progress_bar() as progress:
            results = act(dry_run=dry_run, compact=compact, progress=progress)
    _exit_with(results, as_json=as_json)


def pause(
    *,
    reason: Annotated[str, option("TEXT", "Reason, shown to rejected callers.")],
    flow: PausedFlow = None,
    service: PausedService = None,
    acting: Acting,
    as_json: Json = False,
) -> None:
    """Reject new transactions of a flow, or those that need a service, until `raytx resume`.

    Nothing new is prepared or performed at a paused service, so open transactions that need it
    wait. The open transactions of a paused flow continue.

    Example: raytx pause --service payment --reason "the bank is being migrated"
    """
    _set_paused(acting, flow, service, reason, paused=True, as_json=as_json)


def resume(
    *,
    flow: PausedFlow = None,
    service: PausedService = None,
    reason: Reason = "",
    acting: Acting,
    as_json: Json = False,
) -> None:
    """Resume a paused flow or service.

    Example: raytx resume --service payment
    """
    _set_paused(acting, flow, service, reason, paused=False, as_json=as_json)


def pin(
    flow: FlowName,
    *,
    version: Annotated[int, option("N", "Version that new transactions run.")],
    reason: Reason,
    acting: Acting,
    as_json: Json = False,
) -> None:
    """Send a flow's new transactions to an older version, until `raytx unpin`.

    Open transactions keep their version. The pinned version ignores input fields that it lacks.

    Example: raytx pin withdraw --version 1 --reason "version 2 charges the fee twice"
    """
    with acting.operator() as operator:
        changed = operator.pin(flow, version, who=acting.name, reason=reason)
    text = f"flow {flow} {'is' if changed else 'was already'} pinned to version {version}"
    print_result({"saga": flow, "version": version, "changed": changed}, text, as_json=as_json)


def unpin(flow: FlowName, *, reason: Reason = "", acting: Acting, as_json: Json = False) -> None:
    """Send a flow's new transactions to its highest version again.

    Example: raytx unpin withdraw
    """
    with acting.operator() as operator:
        changed = operator.unpin(flow, who=acting.name, reason=reason)
    text = f"flow {flow} {'is unpinned' if changed else 'was not pinned'}"
    print_result({"saga": flow, "version": None, "changed": changed}, text, as_json=as_json)


def catch_up(
    schedule: Annotated[str, typer.Argument(metavar="SCHEDULE", help="The schedule's name.")],
    *,
    skip: Annotated[bool, typer.Option("--skip", help="Drop all ticks up to now.")] = False,
    skip_tick: Annotated[
        str | None,
        typer.Option(metavar="TIME", help="Drop only this tick, at which the schedule is stuck."),
    ] = None,
    reason: Reason = "",
    acting: Acting,
    as_json: Json = False,
) -> None:
    """Resume a schedule that raytx has stopped, or drop its missed ticks.

    Example: raytx catch-up payouts --skip
    """
    with acting.operator() as operator:
        operator.catch_up(schedule, skip=skip, skip_tick=skip_tick, who=acting.name, reason=reason)
    does = "skips its missed ticks" if skip else "has had its clock confirmed"
    does = f"skips the tick {skip_tick}" if skip_tick else does
    result = {"schedule": schedule, "skipped": skip or bool(skip_tick)}
    print_result(result, f"schedule {schedule} {does}", as_json=as_json)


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

    An action on many transactions has one row. With --json, each transaction has its own entry.

    Example: raytx acts --limit 20
    """
    with open_log(existing(data)) as log:
        if transaction is None and not as_json:
            _print_act_groups(grouped_acts(log, limit, read_max=math.inf))
            return
        found = log.acts(transaction and log.identify(transaction, "ID"), limit)
    plain = [_action_json(act) for act in found]
    print_result({"acts": plain}, _act_table(plain), as_json=as_json)


def _print_act_groups(page: ActPage) -> None:
    entries = [
        _action_json(group.oldest) | {"transaction": _transactions_of(group)}
        for group in page.groups
    ]
    print_result({}, _act_table(entries), as_json=False)
    if page.before:
        print_note("older actions are left out: raise --limit")


def _transactions_of(group: ActGroup) -> str:
    if group.is_single:
        return group.oldest.act.transaction
    named = [plural(len(group.transactions), "transaction")] if group.has_more else group.examples
    return "\n".join([*named, *(f"the unstarted children of {batch}" for batch in group.batches)])


def _act_table(entries: Sequence[dict[str, Any]]) -> RenderableType:
    table = make_table("time", "who", "action", "on", "step", "reason")
    for entry in entries:
        on = entry["transaction"] or _target(entry["saga"], entry["service"], entry.get("schedule"))
        on += f" version {entry['version']}" if "version" in entry else ""
        step = (
            f"served: {', '.join(entry['served']) or 'none'}"
            if "served" in entry
            else entry["step"]
        )
        if "attempt" in entry:
            finding = "" if entry["act"] == "resolve" else " not served"
            step += f" attempt {entry['attempt']}{finding}"
        cells = (iso(entry["stored_ms"]), entry["who"], entry["act"], on, step, entry["reason"])
        table.add_row(*map(Text, cells))
    return table if entries else "no operator actions are stored"


def default_operator() -> str:
    try:
        user = getpass.getuser()
    except KeyError, OSError:
        # The user of a container may have no name.
        user = f"uid{os.getuid()}"
    return f"{user}@{socket.gethostname()}"


def exit_code(results: list[Any]) -> int:
    """Return the exit code for the worst result, where unknown is worse than refused."""
    done = {str(result.done) for result in results}
    if "unknown" in done:
        return EXIT_UNREACHABLE
    return EXIT_BAD if "refused" in done else 0


def results_json(results: Sequence[ActionResult]) -> dict[str, Any]:
    plain = [
        redact(msgspec.to_builtins(done)) | {"transaction": done.transaction} for done in results
    ]
    return {"counts": Counter(done.done for done in results), "transactions": plain}


def _act_on(
    name: str, selection: Selection, acting: Acting, *, dry_run: bool, yes: bool, **options: Any
) -> list[ActionResult]:
    with acting.operator() as operator:
        act = partial(getattr(operator, name), who=acting.name, **options)
        if isinstance(selection, TransactionQuery):
            if selection.code:
                note_unknown_code(place_at(acting.data), selection)
            if name == "cancel":
                _note_omitted_sleepers(operator, selection)
            if options.get("series") and not (dry_run or yes):
                # A dry run would list only the ends, and a cancel of those would miss branches.
                firsts = operator.select(series_selection(selection))
                selection = confirmed(name, [one.result(ActionStatus.DRY_RUN) for one in firsts])
            elif not (dry_run or yes):
                found = act(selection, dry_run=True)
                if name == "retry" and not options.get("rollbacks_of"):
                    act = partial(act, looked_up=is_meant(selection))
                # A call may end while the question is open, and then nobody has looked it up.
                codes = (ErrorCode.KEY_FORGOTTEN, ErrorCode.CALL_UNDER_WAY)
                skipped = [one for one in found if one.code in codes]
                ids = confirmed(name, [one for one in found if one.code not in codes])
                return [*act(ids, dry_run=False), *skipped]
        return list(act(selection, dry_run=dry_run))


def _set_paused(
    acting: Acting,
    flow: str | None,
    service: str | None,
    reason: str,
    *,
    paused: bool,
    as_json: bool,
) -> None:
    with acting.operator() as operator:
        change = operator.pause if paused else operator.resume
        changed = change(flow=flow, service=service, who=acting.name, reason=reason)
    result = {"saga": flow, "service": service, "paused": paused, "changed": changed}
    new, old = ("is paused", "was already paused") if paused else ("is resumed", "was not paused")
    print_result(result, f"{_target(flow, service)} {new if changed else old}", as_json=as_json)
    if paused and service and not as_json:
        print_note("open transactions that need it wait, and abort if their deadline passes")


def selection_of(ids: list[str] | None, filters: Filters, limit: int) -> Selection:
    if ids and filters.given:
        raise invalid_input(f"{filters.given[0]}: give either ids or filters")
    if not ids and not filters.given:
        raise invalid_input("give transaction ids, or a filter such as --parked or --state open")
    for name, value in vars(filters).items():
        if value == "":
            given = f"--{name.replace('_', '-')}"
            problem = "must not be empty: give a value, or leave the filter out"
            raise invalid_input(f"{given}: {problem}", given)
    return ids or filters.query(limit=limit)


def confirmed(action: str, found: Sequence[ActionResult]) -> list[str]:
    """Ask for confirmation, and return the ids of the confirmed transactions.

    The action uses these ids and not the filter, so it skips transactions that match only later.
    """
    if found and not is_confirmed(f"{action} {plural(len(found), 'transaction')}?"):
        raise invalid_input(
            "not confirmed, so nothing was changed (--dry-run lists the transactions, and --yes "
            "skips the question)"
        )
    return [result.transaction for result in found]


def is_confirmed(question: str) -> bool:
    try:
        return typer.confirm(question, err=True)
    except typer.Abort:
        # Typer would exit with 1, which means that the action ran and was refused in part.
        typer.echo(err=True)
        return False


def _target(flow: str | None, service: str | None, schedule: str | None = None) -> str:
    if schedule:
        return f"schedule {schedule}"
    if flow:
        return f"flow {flow}"
    return f"service {service}" if service else "the deployment"


def _result_models(place: Place, transaction: str, step: str) -> list[type[BaseModel]]:
    """Return the model of a step's result, or none if the deployed app cannot be imported."""
    if (app := deployed_app(place)) is None:
        return []
    model = result_model_of(app, timeline(place.path, app, transaction).step_named(step))
    return [model] if model else []


def _action_json(stored: StoredAct) -> dict[str, Any]:
    act = stored.act
    return {
        "number": stored.number,
        "stored_ms": stored.stored_ms,
        "act": act.kind.name.lower(),
        "who": redact(act.who),
        "reason": redact(act.reason),
        "at_ms": act.at_ms,
        "transaction": act.transaction,
        "step": act.step,
        "saga": act.flow,
        "service": act.service,
        **({"schedule": act.schedule} if act.schedule else {}),
        **({"redriven_as": act.redriven_as} if act.redriven_as else {}),
        **({"version": act.version} if act.version else {}),
        **({"attempt": act.attempt} if act.attempt else {}),
        **({} if act.served is None else {"served": list(act.served)}),
    }


def note_unknown_code(place: Place, query: TransactionQuery) -> None:
    with open_log(place) as log:
        query = correct_names(query, log, lambda: deployed_names(place))
        print_note(unknown_code_hint(query.code, log))


def _note_omitted_sleepers(operator: Operator, selection: Selection) -> None:
    if not isinstance(selection, TransactionQuery) or selection.sleeping is not None:
        return
    query = with_defaults(selection, "preparing")
    assert isinstance(query, TransactionQuery)
    if query.sleeping is False and operator.select(replace(query, sleeping=True, limit=1)):
        print_note("sleeping flows also match, but are not selected: use --sleeping to cancel them")


def _exit_with(results: list[ActionResult], *, as_json: bool) -> NoReturn:
    table = make_table("transaction", "flow", "state before", "result", "code", "message")
    notes: list[Text] = []
    for action in results:
        done = action.done.replace("_", " ")
        # Advice has commands, which a cell would break up.
        message, _, advice = redact(action.message).partition("\n")
        notes += [Text(f"{action.transaction}:\n{complete_commands(advice)}")] if advice else []
        table.add_row(
            *map(Text, (action.transaction, action.flow, action.state, done, action.code, message))
        )
    text = Group(table, *notes) if results else "no matching transactions"
    print_result(results_json(results), text, as_json=as_json)
    raise typer.Exit(exit_code(results))
