"""The command `redrive`, which runs aborted transactions again."""

from collections.abc import Callable
from functools import partial
from typing import Annotated, Final

import typer
from rich.table import Table
from rich.text import Text

from raytx.admin.action_results import ActionStatus
from raytx.admin.number_text import plural
from raytx.admin.operator import Selection
from raytx.admin.redrive import READERS_WARNING, UNDO_HAS_NOTIFIED, RedriveResult, grouped
from raytx.cli.operate import (
    Acting,
    DryRun,
    Ids,
    Reason,
    Yes,
    confirmed,
    exit_code,
    note_unknown_code,
    results_json,
    selection_of,
)
from raytx.cli.options import Filters, Json, option
from raytx.cli.output import make_table, print_note, print_result, progress_bar
from raytx.orchestrator.core.policy.redrive_rules import CAUTIONS
from raytx.orchestrator.transaction_log.queries import LIMIT_MAX, TransactionQuery
from raytx.storage.engines import place_at
from raytx.values.redaction import redact

# Beyond this many transactions, the table has one row for each kind of result.
ROWS_MAX: Final = 20


def redrive(
    ids: Ids = None,
    *,
    filters: Filters,
    include: Annotated[
        list[str] | None,
        option("WORD", f"Also allow these, by repeating the option: {', '.join(CAUTIONS)}."),
    ] = None,
    dry_run: DryRun = False,
    yes: Yes = False,
    reason: Reason = "",
    acting: Acting,
    as_json: Json = False,
) -> None:
    """Run aborted transactions again under their keys; exit 1 if one is refused.

    Each runs the current code on its stored input. Filters select the newest attempt of each key.
    It is safe to interrupt the command, and to repeat it.

    Example: raytx redrive --flow place_order --code OUT_OF_STOCK --dry-run
    """
    selection = selection_of(ids, filters, LIMIT_MAX)
    with acting.operator() as operator:
        act = partial(operator.redrive, who=acting.name, reason=reason, include=include or ())
        if isinstance(selection, TransactionQuery) and selection.code:
            note_unknown_code(place_at(acting.data), selection)
        if ids or dry_run or yes:
            results = _run(act, selection, dry_run=dry_run)
        else:
            results = _run_if_confirmed(act, _run(act, selection, dry_run=True))
    table = _summary(results) if len(results) > ROWS_MAX else _table(results)
    text = table if results else "no matching transactions"
    print_result(results_json(results), text, as_json=as_json)
    raise typer.Exit(exit_code(results))


def _run_if_confirmed(
    act: Callable[..., list[RedriveResult]], planned: list[RedriveResult]
) -> list[RedriveResult]:
    allowed = [result for result in planned if result.done is ActionStatus.DRY_RUN]
    if not allowed:
        return planned
    if others := len(planned) - len(allowed):
        print_note(f"{plural(others, 'other transaction')} cannot be redriven: --dry-run says why")
    if notified := sum(result.message == UNDO_HAS_NOTIFIED for result in allowed):
        print_note(f"in {plural(notified, 'transaction')}, {UNDO_HAS_NOTIFIED}")
    print_note(READERS_WARNING)
    done = {one.transaction: one for one in _run(act, confirmed("redrive", allowed), dry_run=False)}
    return [done.get(result.transaction, result) for result in planned]


def _run(
    act: Callable[..., list[RedriveResult]], selection: Selection, *, dry_run: bool
) -> list[RedriveResult]:
    try:
        with progress_bar() as progress:
            return act(selection, dry_run=dry_run, progress=progress)
    except KeyboardInterrupt:
        if not dry_run:
            print_note("interrupted: the redrives so far stand; repeat the command for the rest")
        raise


def _table(results: list[RedriveResult]) -> Table:
    table = make_table("transaction", "flow", "result", "new attempt", "code", "message")
    for one in results:
        cells = one.flow, one.done.replace("_", " "), one.redriven_as, one.code, redact(one.message)
        table.add_row(*map(Text, (one.transaction, *cells)))
    return table


def _summary(results: list[RedriveResult]) -> Table:
    table = make_table("count", "flow", "result", "for example", "code", "message")
    for size, one in grouped(results):
        cells = one.flow, one.done.replace("_", " "), one.transaction, one.code, redact(one.message)
        table.add_row(*map(Text, (f"{size:,}", *cells)))
    return table
