"""Gives the answers of a plan, and answers for the work that these start in turn."""

import time
from collections import Counter, defaultdict
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from functools import partial
from typing import Final, NamedTuple

from raytx.admin.action_results import ActionResult, ActionStatus
from raytx.admin.data.forget import all_matches
from raytx.admin.data.loss_plan import Item, LossAnswer, Plan, Statements, make_plan, next_answers
from raytx.admin.data.lost_payments import PaymentComparison, PaymentMatcher, ProviderSteps
from raytx.admin.data.paid_steps import recorded_calls
from raytx.admin.data.payment_export import PaymentExport
from raytx.admin.data.reconcile import Reconciliation, reconciliation
from raytx.admin.deployed import open_log
from raytx.admin.operator import Operator
from raytx.application.app import App
from raytx.definitions.kept_keys import call_limits_of_providers
from raytx.errors import DefiniteError, ErrorCode
from raytx.orchestrator.core.policy.loss_rules import calls_end_ms
from raytx.orchestrator.transaction_log.lost_orders import UNNAMED_CHILDREN, are_sales_held
from raytx.orchestrator.transaction_log.queries import LIMIT_MAX, TransactionQuery
from raytx.orchestrator.transaction_log.reader import LogReader
from raytx.storage.place import Place, lost_period
from raytx.wire.records import Parked, RecordedCalls, StoredTransaction, TransactionState

# A flow that starts its successor at once would otherwise keep the command running for ever.
ROUNDS_MAX: Final = 1_000
_ACTIONS_AT_ONCE: Final = 500
_LOADED_AT_ONCE: Final = 200
_POLL_S: Final = 0.2


class Review(NamedTuple):
    """The state of a recovery at one moment."""

    found: Reconciliation
    comparison: PaymentComparison
    plan: Plan
    # The services whose complete exports may lack a call of the lost run that was still under way,
    # each with the time by which all such calls have ended.
    early_exports: Mapping[str, int]

    @property
    def is_finished(self) -> bool:
        found = self.found
        return not (found.parked or found.sleeping or found.retried or self.comparison.awaited)


class Answered(NamedTuple):
    counts: Counter[LossAnswer]
    # The actions that were refused, or got no reply.
    failures: list[ActionResult]
    is_closed: bool = False


class _Finding(NamedTuple):
    served: tuple[str, ...]
    recorded: RecordedCalls


class LossRecovery:
    """Compares a deployment with its providers' exports.

    `patience_s` is how long to wait for work that is under way, while none of it ends.
    """

    def __init__(self, place: Place, app: App, export: PaymentExport, patience_s: float) -> None:
        self._place = place
        self._app = app
        self._export = export
        self._steps = ProviderSteps(app)
        losses = place.open_losses() or place.losses()[-1:]
        self._matcher = PaymentMatcher(export.payments, self._steps, lost_period(losses).since_ms)
        self._patience_s = patience_s

    def review(self, said: Statements) -> Review:
        found = reconciliation(self._place, self._app, _now_ms())
        with open_log(self._place) as log:
            comparison = self._matcher.compare(log, found)
        early = self._early_exports(said)
        plan = make_plan(found, comparison, self._steps, said, early)
        return Review(found, comparison, plan, early)

    def list_lost_orders(
        self, operator: Operator, said: Statements, review: Review, *, who: str, reason: str
    ) -> None:
        """Store the references. Sales resume if every provider is covered for the whole window."""
        losses = self._place.open_losses()
        complete = said.complete.difference(self._early_exports(said))
        is_covered = (complete | said.may_repeat).issuperset(self._steps.keys_kept_ms)
        is_complete = bool(losses) and is_covered and said.since_ms <= lost_period(losses).since_ms
        references = [payment.reference for payment in self._export.payments if payment.step]
        keys = [UNNAMED_CHILDREN] if review.comparison.has_unnamed_children else []
        operator.list_lost_orders(
            references, keys=keys, complete=is_complete, who=who, reason=reason
        )

    def answer(
        self,
        operator: Operator,
        said: Statements,
        *,
        who: str,
        reason: str,
        closes: bool,
        progress: Callable[[str], None],
    ) -> Answered:
        """Give all certain answers, and close the loss if `closes` and nothing is left.

        An interrupted call can be repeated.
        """
        counts = Counter[LossAnswer]()
        given: set[tuple[str, str, LossAnswer]] = set()
        awaited: set[str] = set()
        for _ in range(ROUNDS_MAX):
            review = self.review(said)
            items = next_answers([one for one in review.plan.answers if _name_of(one) not in given])
            if items:
                given.update(map(_name_of, items))
                failures = self._give(_apply(operator, items, who, reason), counts)
                progress(f"{counts.total():,} answered")
                # Later answers may rely on those that have failed.
                if failures:
                    return Answered(counts, failures)
            elif not awaited.issuperset(review.found.retried):
                # A sleeper may have woken, and started more work, since the last wait.
                awaited.update(review.found.retried)
                self.await_rest()
            elif not (closes and review.is_finished) or self._lacks_exports():
                break
            elif _closes(operator, who, reason):
                return Answered(counts, [], is_closed=True)
        return Answered(counts, [])

    def _early_exports(self, said: Statements) -> dict[str, int]:
        loss_ms = lost_period(self._place.losses()).until_ms
        limits = call_limits_of_providers(self._app.services)
        needed = said.complete - said.may_repeat
        ends_ms = {name: calls_end_ms(loss_ms, limits[name]) for name in sorted(needed)}
        exported_ms = self._export.exported_ms
        return {name: at_ms for name, at_ms in ends_ms.items() if exported_ms[name] < at_ms}

    def _lacks_exports(self) -> bool:
        return bool(self._steps.keys_kept_ms) and are_sales_held(self._place)

    def _give(
        self, results: Iterable[tuple[Item, ActionResult]], counts: Counter[LossAnswer]
    ) -> list[ActionResult]:
        """Count the answers, wait for their work, and return the failures."""
        marks = {}
        failures = []
        for item, result in results:
            if result.done is ActionStatus.DONE:
                counts[item.answer] += 1
                marks[item.work.transaction] = item.work.stored.parked
            # Work that needed no answer may have ended by itself since the review.
            elif item.work.providers or result.code != ErrorCode.TOO_LATE:
                failures.append(result)
        self.await_rest(marks)
        return failures

    def await_rest(self, marks: Mapping[str, list[Parked]] | None = None) -> None:
        """Wait until the work in doubt has ended, sleeps or is parked.

        `marks` has the records with which the transactions were parked before their answers.
        """
        loss_ms = lost_period(self._place.open_losses()).until_ms
        busy: set[str] = set()
        changed_s = time.monotonic()
        while time.monotonic() < changed_s + self._patience_s:
            with open_log(self._place, _now_ms()) as log:
                latest = set(_busy_work(log, loss_ms, marks or {}))
            if not latest:
                return
            if latest != busy:
                busy = latest
                changed_s = time.monotonic()
            time.sleep(_POLL_S)


def _closes(operator: Operator, who: str, reason: str) -> bool:
    """Return False if more work has been parked since the last review."""
    try:
        operator.close_loss(who=who, reason=reason)
    except DefiniteError as error:
        if error.code != ErrorCode.STILL_OPEN:
            raise
        return False
    return True


def _busy_work(log: LogReader, loss_ms: int, marks: Mapping[str, list[Parked]]) -> Iterator[str]:
    query = TransactionQuery(state="open", limit=LIMIT_MAX)
    now_ms = _now_ms()
    ids = [
        one.transaction
        for one in all_matches(log, query)
        if (one.transaction in marks if one.parked else not one.wait or one.wait.until_ms <= now_ms)
    ]
    for first in range(0, len(ids), _LOADED_AT_ONCE):
        for stored in log.load([], ids[first : first + _LOADED_AT_ONCE]):
            begun = stored.begun
            is_in_doubt = begun.due_ms or begun.began_ms < loss_ms
            if is_in_doubt and _is_busy(stored, marks.get(begun.transaction), now_ms):
                yield begun.transaction


def _is_busy(stored: StoredTransaction, mark: list[Parked] | None, now_ms: int) -> bool:
    if stored.parked:
        # The log learns of a retry a moment after the operator has its reply.
        return stored.parked == mark
    # An abort starts nothing, and may wait for a minute before its last rollback.
    if stored.state is TransactionState.ABORTING:
        return False
    due_ms = stored.sleeper.due_ms if stored.sleeper else None
    return due_ms is None or due_ms <= now_ms


def _apply(
    operator: Operator, items: Sequence[Item], who: str, reason: str
) -> Iterator[tuple[Item, ActionResult]]:
    # The keys are the findings of the retries, and None for the cancels.
    groups = defaultdict[_Finding | None, dict[str, Item]](dict)
    for item in items:
        work = item.work
        if item.answer in (LossAnswer.STEP_DONE, LossAnswer.RESOLVE):
            step = work.step or None
            yield item, operator.resolve(work.transaction, step, who=who, reason=reason)
        else:
            finding = None if item.answer is LossAnswer.CANCEL else _finding_of(item)
            groups[finding][work.transaction] = item
    for finding, group in groups.items():
        act: Callable[..., list[ActionResult]] = operator.cancel
        if finding is not None:
            act = partial(operator.retry, served=finding.served, recorded=finding.recorded)
        ids = list(group)
        for first in range(0, len(ids), _ACTIONS_AT_ONCE):
            for result in act(ids[first : first + _ACTIONS_AT_ONCE], who=who, reason=reason):
                yield group[result.transaction], result


def _finding_of(item: Item) -> _Finding:
    return _Finding(tuple(item.steps), recorded_calls(item.payments) if item.steps else ())


def _name_of(item: Item) -> tuple[str, str, LossAnswer]:
    return item.work.transaction, item.work.step, item.answer


def _now_ms() -> int:
    return time.time_ns() // 1_000_000
