"""Finds the rollback of a direct step that raises, is empty or reversed, or erases other orders.

As in `undos.py`, the steps of all examples commit first, and then the examples are undone.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from decimal import Decimal, InvalidOperation
from itertools import count
from typing import TYPE_CHECKING, Any, NamedTuple

from raytx.app_code.user_code import location_of
from raytx.errors import ErrorCode
from raytx.hazards.rules import Hazard, HazardRules
from raytx.testing.contract.clean_run import DirectOrder
from raytx.testing.contract.databases.joined_steps import Applied
from raytx.testing.contract.harness import transaction_id
from raytx.testing.contract.report import Rule, Verdicts
from raytx.testing.contract.suspicions import Suspicion
from raytx.testing.contract.undos import Changes, Watch, overwritten_cells
from raytx.wire.direct_steps import is_kept
from raytx.wire.messages import Kind

if TYPE_CHECKING:
    from raytx.testing.contract.databases.lane_harness import LaneHarness

# The transactions of this check are numbered from here, well after those of the other checks.
_FIRST = 0x300_000
_CANCELLED = ErrorCode.CANCELLED.value, "by the test", "", ""
# A handler is assumed to write at most this often for each cell that it changes.
_WRITES_PER_CELL_MAX = 8


class _Done(NamedTuple):
    flow: str
    applied: Applied
    changes: Changes


class DirectUndos:
    """One check of a service. Each handler commits on `harness`, and `watch` sees the tables."""

    def __init__(
        self,
        service: Any,
        harness: LaneHarness,
        watch: Watch,
        verdicts: Verdicts,
        rules: HazardRules,
    ) -> None:
        self._service = service
        self._harness = harness
        self._watch = watch
        self._rules = rules
        self._verdicts = verdicts
        self._ids = map(transaction_id, count(_FIRST))
        # The rollback handlers that have worked at least once.
        self._succeeded: set[str] = set()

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
            self._expect_reversed(handler, problem)
            place = location_of(getattr(self._service, handler))
            for text in overwritten_cells(self._service.name, changes, undone):
                yield Suspicion(flow, Hazard.OVERWRITING_UNDO, place, text)
        for handler, has_changed in is_effective.items():
            problem = (
                "it changes nothing, so the changes of its step stay when an order aborts: reverse "
                f"them, or write `{handler} = None`"
            )
            self._expect_reversed(handler, "" if has_changed else problem)
        yield from self._always_raising([one.applied for one in done])

    def _always_raising(self, steps: Sequence[Applied]) -> Iterator[Suspicion]:
        """Other examples cannot have caused the failure of the last one's undo."""
        messages: dict[str, list[str]] = {}
        for applied in steps:
            message = self._harness.mistake_in_rollback(applied, _CANCELLED)
            messages.setdefault(f"rollback_{applied.step.operation}", []).append(message)
        for handler, raised in messages.items():
            if handler in self._succeeded or (Rule.FINISHES, handler) in self._verdicts.found:
                continue
            if all(raised):
                text = (
                    f"{handler} has failed for every example, which would park an aborted order. "
                    f"It raised {raised[-1]}"
                )
                yield Suspicion(self._service.name, Hazard.FAILING_HANDLER, "", text)

    def _expect_reversed(self, handler: str, problem: str) -> None:
        """These findings are guesses, so an app can allow them."""
        holds = not problem or Hazard.UNREVERSED_STEP in self._rules.allowed
        text = self._rules.refusal(Hazard.UNREVERSED_STEP, problem)
        self._verdicts.expect(Rule.RESTORES, holds, handler, text)

    def _apply(self, order: DirectOrder) -> list[_Done]:
        done = []
        for step in (step for step in order.steps if step.service == self._service.name):
            transaction = next(self._ids)
            since = self._watch()
            answer = self._harness.answer(transaction, step)
            self._harness.finish(transaction, commits=not answer.code)
            if answer.code:
                break
            if not is_kept(step.direct):
                done.append(_Done(order.flow, Applied(step, answer.result), since()))
        return done

    def _undo(self, applied: Applied) -> Changes | None:
        """Return None if the rollback has failed, which the other examples may have caused."""
        transaction = next(self._ids)
        since = self._watch()
        is_done = self._harness.run_finisher(transaction, applied, Kind.ROLLBACK, _CANCELLED)
        self._harness.finish(transaction, commits=is_done)
        if is_done:
            self._succeeded.add(f"rollback_{applied.step.operation}")
        return since() if is_done else None


def _wrong_sign(changes: Changes, undone: Changes) -> str:
    amounts = {key: _amount_of(*change) for key, change in undone.items()}
    repeated = {
        key: amount
        for key, amount in sorted(amounts.items())
        if amount and key in changes and amount == _amount_of(*changes[key])
    }
    others = [amount for key, amount in amounts.items() if key not in repeated]
    for key, amount in repeated.items():
        if not ((amount == 1 and len(undone) > 1) or _may_count_writes(amount, others)):
            found, left = undone[key]
            return f"it takes {key} from {found} to {left}, the same way as its step: reverse that"
    return ""


def _may_count_writes(amount: Decimal, others: list[Decimal | None]) -> bool:
    """Whether a rise may be a version number's, given by how much the other cells have changed.

    Such a number rises by one with each write, so it is small, and is never the only change. An
    amount often recurs in another cell instead, as in a transfer.
    """
    if amount < 0 or amount % 1 or amount > _WRITES_PER_CELL_MAX * len(others):
        return False
    return amount <= len(others) or not {amount, -amount}.intersection(others)


def _amount_of(old: Any, new: Any) -> Decimal | None:
    try:
        return Decimal(new) - Decimal(old)
    except InvalidOperation, TypeError:
        return None
