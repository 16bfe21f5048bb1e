"""Sets up the checks in which the examples meet each other's changes: the undos."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import closing, contextmanager
from functools import partial
from typing import Any

from raytx.app_code.user_code import describe_failure, tracebacks_collected
from raytx.application.app import App, rules_of
from raytx.definitions.definition import decode_plain
from raytx.errors import OutsideCall
from raytx.testing.contract.clean_run import CleanRun
from raytx.testing.contract.direct_undos import DirectUndos
from raytx.testing.contract.harness import ContractHarness, Setup
from raytx.testing.contract.subflows import Undone
from raytx.testing.contract.suspicions import Suspicion, unchecked
from raytx.testing.contract.undos import (
    Changes,
    Rerun,
    Watch,
    calls,
    changes_between,
    check_undos,
    untouched,
)
from raytx.testing.databases.table_contents import TableReader, cells_of, differing_tables
from raytx.wire.direct_steps import is_kept

# The transactions of these checks are numbered from here, well after the opening's.
_FIRST = 0x100_000


def check_rival_orders(
    app: App,
    name: str,
    run: CleanRun,
    setup: Setup,
    entries: Sequence[Any],
    *,
    databases: Mapping[str, Any],
) -> list[Suspicion]:
    """Check one service. `entries` is its journal after the opening, unless it has a database."""
    orders = [[pair for pair in order if calls(pair.do, name)] for order in run.undone_orders]
    if name not in databases:
        check = _check_state(app, name, orders, setup, entries)
    elif name in app.web_services:
        check = _unreversed(app, name, orders, databases[name].writing)
    else:
        check = _check_database(app, name, run, orders, databases[name])
    return _collected(name, check)


def check_direct_undos(app: App, name: str, run: CleanRun, database: Any) -> list[Suspicion]:
    """Try the rollbacks of a database's direct steps. Its own report gets the findings."""
    steps = (step for order in run.direct_orders for step in order.steps)
    if not any(step.service == name and not is_kept(step.direct) for step in steps):
        return []
    return _collected(name, _check_direct(app, name, run, database))


def _check_direct(app: App, name: str, run: CleanRun, database: Any) -> Iterator[Suspicion]:
    with opened_again(app, name, run, database) as (harness, _, watch):
        undos = DirectUndos(
            app.by_service[name], harness, watch, database.verdicts, rules_of(app, name)
        )
        yield from undos.check(run.direct_orders)


def _collected(name: str, check: Iterator[Suspicion]) -> list[Suspicion]:
    found: list[Suspicion] = []
    # These runs may meet states that the app never has, so its exceptions mean nothing.
    with tracebacks_collected():
        try:
            found += check
        except (Exception, OutsideCall) as error:  # noqa: BLE001 - see `unchecked`
            found.append(unchecked(name, "undos", describe_failure(error)))
    return found


def _check_state(
    app: App, name: str, orders: list[list[Undone]], setup: Setup, entries: Sequence[Any]
) -> Iterator[Suspicion]:
    service: Any = app.by_service[name]
    if not any(orders):
        return
    if external := set(service.external_operations()):
        yield from _unreversed(app, name, orders, external)
        return
    harness = ContractHarness(service, setup, entries).fork()

    def read() -> dict[str, Any]:
        return {repr(key): decode_plain(value) for key, value in harness.fresh_state().items()}

    def watch() -> Callable[[], Changes]:
        before = read()
        return lambda: changes_between(before, read())

    rerun = Rerun(app, name, CleanRun(app, setup, {}, {name: harness}, _FIRST))
    yield from check_undos(app, name, orders, rerun, watch)


def _unreversed(
    app: App, name: str, orders: list[list[Undone]], writing: set[str]
) -> Iterator[Suspicion]:
    """Judge a service whose contents the test cannot read by the steps that it has received."""
    for pair in (pair for order in orders for pair in order if not calls(pair.undo, name)):
        for step, (service, operation, _) in pair.do.asked.items():
            if service == name and operation in writing and step in pair.commits:
                yield from untouched(app, name, pair)


def _check_database(
    app: App, name: str, run: CleanRun, orders: list[list[Undone]], database: Any
) -> Iterator[Suspicion]:
    if any(orders):
        with opened_again(app, name, run, database) as (_, rerun, watch):
            yield from check_undos(app, name, orders, rerun, watch)


@contextmanager
def opened_again(
    app: App, name: str, run: CleanRun, database: Any
) -> Iterator[tuple[Any, Rerun, Watch]]:
    """Run the opening on a new scratch database, and yield the means to change and to watch it."""
    with database.new_scratch() as scratch:
        service = app.by_service[name]
        rules = rules_of(app, name)
        with closing(type(database)(service, scratch, database.new_scratch, rules)) as harness:
            # An undo's statements may run only here.
            harness.statements = database.statements
            rerun = Rerun(app, name, CleanRun(app, Setup(0), {name: harness}, {}, _FIRST))
            for path in run.opening_paths:
                if calls(path, name):
                    rerun.repeat(path)
            yield harness, rerun, partial(_watch_tables, scratch.reader())


def _watch_tables(reader: TableReader) -> Callable[[], Changes]:
    before = reader.read()
    return lambda: changes_between(*map(cells_of, differing_tables(before, reader.read())))
