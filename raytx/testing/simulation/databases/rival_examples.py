"""Finds the examples that want the same rows, so that a run can let exactly those compete.

Among the first few examples, too few may want the one product that is about to run out.
"""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Iterator, Mapping
from typing import Final, NamedTuple

from raytx.app_code.user_code import tracebacks_collected
from raytx.errors import DefiniteError
from raytx.testing.budget import checkpoint
from raytx.testing.databases.table_contents import Contents, Table
from raytx.testing.simulation.databases.real_databases import RealDatabases
from raytx.testing.simulation.sweeps.crash_sweep import EXAMPLES, Case, Trial, run_trial
from raytx.testing.simulation.sweeps.crowds import Before, Crowd, Order, in_a_row
from raytx.testing.simulation.workload import Workload
from raytx.wire.records import Decision

_EXAMPLES_MAX: Final = 64
# The search ends once each row has this many rivals, and no wave has more than twice as many.
_RIVALS: Final = 8
_CROWDS_MAX: Final = 3


class _Place(NamedTuple):
    """A table whose rows an order has changed, or with `column`, one to which it has added."""

    service: str
    table: str
    column: str = ""


# A changed row, or a value in a new row, such as the number of a seat.
_Touch = tuple[_Place, tuple[str, ...]]
_ByService = Mapping[str, Contents]


def rival_crowds(
    workload: Workload, real: RealDatabases, before: Before, left: _ByService | None = None
) -> list[Crowd]:
    """Return crowds whose waves each want one row. `before` names the flows that must come first.

    `left` has the rows after the first examples have run at once; by default, the present ones.
    """
    key = "rival_crowds", workload.flow.name, before
    if key not in real.surveys:
        left = left or real.contents()
        for database in real.databases.values():
            database.begin_run()
        initial = real.contents()
        wanted = _survey(workload, real, before, initial) if _may_differ(initial, left) else {}
        waves = list(dict.fromkeys(_waves(wanted)))[:_CROWDS_MAX]
        real.surveys[key] = [_crowd(workload.flow.name, before, one) for one in waves]
    return list(real.surveys[key])


def _may_differ(initial: _ByService, left: _ByService) -> bool:
    """If all orders have changed the same rows, the ordinary crowds are the best rivals."""
    touches = Counter(_touches(initial, left))
    rows = Counter(place for place, _ in touches)
    return any(
        rows[place] > 1 and (count > 1 or not place.column) for (place, _), count in touches.items()
    )


def _survey(
    workload: Workload, real: RealDatabases, before: Before, initial: _ByService
) -> dict[_Touch, list[int]]:
    """Run each example alone, and return the numbers of those that commit, by what they touch."""
    wanted = defaultdict[_Touch, list[int]](list)
    may_undo = bool(before)
    for number in range(_EXAMPLES_MAX):
        rivals = [len(numbers) for (place, _), numbers in wanted.items() if not place.column]
        if number >= EXAMPLES and min(rivals, default=0) >= _RIVALS:
            break
        orders = [*(one.order(number) for one in before), Order(workload.flow.name, number)]
        touches = _touches_of(workload, real, orders, initial)
        if may_undo and touches and not _changed_rows(touches):
            # A refund restores the rows that its purchase has changed, and so it wants those too.
            restored = _changed_rows(_touches_of(workload, real, orders[:-1], initial))
            may_undo = bool(restored)
            touches += restored
        for touch in touches:
            wanted[touch].append(number)
    return wanted


def _touches_of(
    workload: Workload, real: RealDatabases, orders: list[Order], initial: _ByService
) -> list[_Touch]:
    if not _commits(workload, real, orders):
        return []
    return list(dict.fromkeys(_touches(initial, real.contents())))


def _changed_rows(touches: list[_Touch]) -> list[_Touch]:
    return [(place, key) for place, key in touches if not place.column]


def _commits(workload: Workload, real: RealDatabases, orders: list[Order]) -> bool:
    """An app may have provided only for the examples that the other checks use."""
    with tracebacks_collected():
        try:
            for order in orders:
                workload.payload(order.example, workload.app.flow_named(order.flow))
        except DefiniteError:
            return False
        result = run_trial(workload, real.initial, Trial(case=Case(crowd=in_a_row(orders))))
    checkpoint()
    decided = result.decisions.get(orders[-1].key)
    return not result.violation and decided is not None and decided.decision is Decision.COMMIT


def _touches(initial: _ByService, left: _ByService) -> Iterator[_Touch]:
    for service, contents in left.items():
        for name, table in contents.items():
            first = initial[service].get(name, Table(table.key, []))
            if table != first:
                yield from _touches_in(_Place(service, name), first, table)


def _touches_in(place: _Place, first: Table, table: Table) -> Iterator[_Touch]:
    old = _by_key(first)
    new = _by_key(table)
    for key, row in old.items():
        if new.get(key) != row:
            yield place, key
    for key, row in new.items():
        if key not in old:
            yield from ((place._replace(column=name), (value,)) for name, value in row.items())


def _by_key(table: Table) -> dict[tuple[str, ...], dict[str, str]]:
    return {tuple(row[column] for column in table.key or row): row for row in table.rows}


def _waves(wanted: Mapping[_Touch, list[int]]) -> Iterator[tuple[tuple[int, ...], ...]]:
    """Yield the waves of one crowd for each place. Changed rows say more than new ones."""
    by_place = defaultdict[_Place, list[list[int]]](list)
    for (place, _), numbers in wanted.items():
        by_place[place].append(numbers)
    contested = {
        place: groups
        for place, groups in by_place.items()
        if len(set(map(tuple, groups))) > 1 and any(len(group) > 1 for group in groups)
    }
    changed = [groups for place, groups in contested.items() if not place.column]
    for groups in changed or contested.values():
        taken = set[int]()
        waves = []
        # An example may want several rows, and the least popular has the fewest rivals to spare.
        for group in sorted(groups, key=len):
            wave = tuple(number for number in group if number not in taken)[: 2 * _RIVALS]
            if len(wave) > 1:
                taken.update(wave)
                waves.append(wave)
        yield tuple(waves)


def _crowd(flow: str, before: Before, waves: tuple[tuple[int, ...], ...]) -> Crowd:
    numbers = sorted(number for wave in waves for number in wave)
    first = in_a_row(earlier.order(number) for earlier in before for number in numbers)
    return first + tuple(tuple(Order(flow, number) for number in wave) for wave in waves)
