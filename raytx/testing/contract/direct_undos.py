"""Finds the rollback of a direct step that is empty, goes the wrong way, or erases other orders.

As in `undos.py`, the steps of all examples commit first, and then the examples are undone.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from decimal import Decimal, InvalidOperation
from itertools import count
from typing import TYPE_CHECKING, Any, NamedTuple

from raytx.editions.hazards import Hazard
from raytx.orchestrator.app_code.user_code import location_of
from raytx.orchestrator.errors import ErrorCode
from raytx.orchestrator.wire.direct_steps import is_kept
from raytx.orchestrator.wire.messages import Kind
from raytx.testing.contract.clean_run import DirectOrder
from raytx.testing.contract.databases.joined_steps import Applied
from raytx.testing.contract.harness import transaction_id
from raytx.testing.contract.report import Rule, Verdicts
from raytx.testing.contract.suspicions import Suspicion
from raytx.testing.contract.undos import Cells, Changes, changes_between, overwritten_cells

if TYPE_CHECKING:
    from raytx.testing.contract.databases.lane_harness import LaneHarness

# The transactions of this check are numbered from here, well after those of the other checks.
_FIRST = 0x300_000
_CANCELLED = ErrorCode.CANCELLED.value, "by the test", "", ""


class _Done(NamedTuple):
    flow: str
    applied: Applied
    changes: Changes


class DirectUndos:
    """One check of a service. Each handler commits on `harness`, and `read` returns the tables."""

    def __init__(
        self, service: Any, harness: LaneHarness, read: Callable[[], Cells], verdicts: Verdicts
    ) -> None:
        self._service = service
        self._harness = harness
        self._read = read
        self._verdicts = verdicts
        self._ids = map(transaction_id, count(_FIRST))

    def check(self, orders: Sequence[DirectOrder]) -> Iterator[Suspicion]:
        done = [one for order in orders for one in reversed(self._apply(order))]
        # Another order with the same id may already have been undone, so one change is enough.
        is_effective: dict[str, bool] = {}
        for flow, applied, changes in done:
            operation = applied.step.operation
            undone = self._undo(applied)
            if undone is None or not changes:
                continue
            handler = f"rollback_{operation}"
            is_effective[handler] = is_effective.get(handler, False) or bool(undone)
            problem = _wrong_sign(changes, undone)
            # A numeric status may go from 1 to 2 to 3. Unlike an amount, it then stays there.
            if problem and len(undone) == 1 and self._undo(applied) == {}:
                problem = ""
            self._verdicts.expect(Rule.RESTORES, not problem, handler, problem)
            place = location_of(getattr(self._service, handler))
            for text in overwritten_cells(self._service.name, changes, undone):
                yield Suspicion(flow, Hazard.OVERWRITING_UNDO, place, text)
        for handler, has_changed in is_effective.items():
            problem = (
                "it changes nothing, so the changes of its step stay when an order aborts: reverse "
                f"them, or write `{handler} = None`"
            )
            self._verdicts.expect(Rule.RESTORES, has_changed, handler, problem)

    def _apply(self, order: DirectOrder) -> list[_Done]:
        done = []
        for step in (step for step in order.steps if step.service == self._service.name):
            transaction = next(self._ids)
            before = self._read()
            answer = self._harness.answer(transaction, step)
            self._harness.finish(transaction, commits=not answer.code)
            if answer.code:
                break
            if not is_kept(step.direct):
                changes = changes_between(before, self._read())
                done.append(_Done(order.flow, Applied(step, answer.result), changes))
        return done

    def _undo(self, applied: Applied) -> Changes | None:
        """Return None if the rollback has failed, which the other examples may have caused."""
        transaction = next(self._ids)
        before = self._read()
        is_done = self._harness.run_finisher(transaction, applied, Kind.ROLLBACK, _CANCELLED)
        self._harness.finish(transaction, commits=is_done)
        return changes_between(before, self._read()) if is_done else None


def _wrong_sign(changes: Changes, undone: Changes) -> str:
    """A version number rises by one with every write, but is never the only change."""
    for key in sorted(changes.keys() & undone.keys()):
        amount = _amount_of(*changes[key])
        may_be_counter = amount == 1 and len(undone) > 1
        if amount and amount == _amount_of(*undone[key]) and not may_be_counter:
            found, left = undone[key]
            return f"it takes {key} from {found} to {left}, the same way as its step: reverse that"
    return ""


def _amount_of(old: Any, new: Any) -> Decimal | None:
    try:
        return Decimal(new) - Decimal(old)
    except (InvalidOperation, TypeError):
        return None
