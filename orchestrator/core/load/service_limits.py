"""Limits a shard's traffic to each service, and refuses transactions for overloaded services."""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Iterable, Mapping
from typing import NamedTuple

from raytx.definitions.settings import ServiceLimitsPolicy
from raytx.errors import InvariantViolation
from raytx.histogram import Histogram
from raytx.orchestrator.core.effects import LogEvent
from raytx.orchestrator.core.state.states import Phase
from raytx.orchestrator.core.state.step_progress import ServiceLoad, StepProgress
from raytx.retry import RetryBudget, RetryPolicy, spread_ms
from raytx.shared_policy.circuit_breaker import Breaker, BreakerState
from raytx.wire.messages import Kind
from raytx.wire.statuses import BreakerReport

# A reply counts as late after this multiple of the average response time.
SLOW_FACTOR = 3
SLOW_MS_MAX = 5_000
# Each answer moves the average by one in this many parts, so that one outlier changes it little.
AVERAGE_PARTS = 8
# Steps without a caller get one in this many parts of a bulkhead on top, so that they rarely
# displace those of callers.
UNATTENDED_PARTS = 2
# A full bulkhead has stalled if none of its steps is answered for this long.
STALLED_MS = 5_000
# Postponed polls ask for more tokens than a budget gains by time, because answers add tokens too.
LOOKS_PER_TOKEN = 8
# Enum members are bound to globals for speed; see `two_phase_commit`.
_SENT = Phase.SENT


class Overload(NamedTuple):
    """A service that blocks new transactions because too many steps are waiting for it.

    While that backlog `is_moving`, new transactions wait in their clients instead of failing.
    """

    service: str
    why: str
    is_moving: bool = False


class ServiceLimits:
    """Limits for each service, so that a slow or failed one does not affect the others.

    Each service has a bulkhead, an adaptive timeout, a retry budget and a circuit breaker. The
    bulkhead refuses new transactions while too many steps wait for the service. The timeout follows
    the service's response times, because retries make a slow service slower. Steps that wait for an
    external call or a lock are counted separately, by operation, and block only the flows that need
    that operation. Steps that wait on `NotYet` are not counted, and have their own retry budget.
    Nor are after-commit steps that fail or call a provider, because `Outlets` limits those.
    Nor are steps that their service has set aside, because they delay nobody else.

    Each bulkhead counts the steps without a caller separately, so that neither a billing run nor
    a rush of orders keeps the other out.
    """

    def __init__(self, policy: ServiceLimitsPolicy, log: Callable[[LogEvent], None]) -> None:
        # The number of breakers that are open or half open.
        self.open_breakers = 0
        self._policy = policy
        self._log = log
        self._services: dict[str, ServiceLoad] = {}
        # When each bulkhead was first found full since its last answer, by service and operation.
        # The operation is "" for the steps that wait for the service itself.
        self._full_since_ms: dict[tuple[str, str], int] = {}

    @property
    def services(self) -> Mapping[str, ServiceLoad]:
        return self._services

    @property
    def awaiting_outside(self) -> int:
        """The number of steps that wait for an external call or a lock."""
        return sum(load.awaiting_outside.total() for load in self._services.values())

    def on_send(self, progress: StepProgress, policy: RetryPolicy, now_ms: int) -> None:
        """Begin the next attempt of a step's message, and set its timeout.

        The timeout is the policy's, or longer if the service is slow. Source: V. Jacobson,
        "Congestion Avoidance and Control", 1988: a timer that does not adapt to the round trip time
        drives a slow network into collapse.
        """
        load = progress.load or self._load_of(progress)
        if not progress.attempt:
            load.budget.firsts += 1
        timeout_ms = policy.attempt_timeout_ms
        slow_ms = load.answer_ms * SLOW_FACTOR
        if progress.parked:
            timeout_ms = policy.backoff_ms_max
        elif slow_ms > timeout_ms:
            timeout_ms = max(timeout_ms, min(int(slow_ms), SLOW_MS_MAX))
        progress.note_send(load, now_ms, now_ms + timeout_ms)

    def on_answer(self, progress: StepProgress, attempt: int, now_ms: int) -> None:
        """Record that the given attempt of a step has received a final reply."""
        load = progress.load or self._load_of(progress)
        answers = load.prepared if progress.phase is _SENT else load.finished
        histogram = answers.get(progress.step.label)
        if histogram is None:
            histogram = Histogram()
            answers[progress.step.label] = histogram
        load.answered_ms = now_ms
        took_ms = now_ms - progress.first_sent_ms
        if not progress.is_applied:
            histogram.observe(took_ms)
        # Time spent in an external call or a lock wait says nothing about the service's speed.
        if attempt == 1 and not progress.outside_calls and not progress.awaits_outside:
            load.answer_ms += (took_ms - load.answer_ms) / AVERAGE_PARTS
        elif attempt == progress.attempt:
            (load.poll_budget if progress.waits else load.budget).answered()
        if self._full_since_ms:
            self._full_since_ms.pop((progress.step.service, ""), None)
            self._full_since_ms.pop((progress.step.service, progress.step.operation), None)
        if load.breaker.has_failures:
            self._report_to_breaker(load, progress, now_ms)
        progress.stop_awaiting()

    def on_working(self, progress: StepProgress, now_ms: int) -> None:
        """Record that the service is working on the step, perhaps in an external call."""
        load = self._load_of(progress)
        load.breaker.on_sign_of_life(now_ms)
        if progress.outside_calls and progress.step.after_commit:
            progress.stop_awaiting()
        elif progress.outside_calls:
            progress.await_outside()

    def on_lock_wait(self, progress: StepProgress, now_ms: int) -> None:
        """Record a step's wait for a lock, which counts like a wait for an external call."""
        load = self._load_of(progress)
        load.has_lock_waits = True
        self._report_to_breaker(load, progress, now_ms)
        progress.await_outside()

    def on_transient(
        self, progress: StepProgress, now_ms: int, *, outside_call: bool = False
    ) -> None:
        """Record that the service answered with a transient error.

        If the error came from an external call, the step still counts as waiting for an external
        call.
        """
        load = self._load_of(progress)
        self._report_to_breaker(load, progress, now_ms)
        if progress.waits or progress.step.after_commit:
            progress.stop_awaiting()
        elif outside_call:
            progress.await_outside()

    def on_not_serving(
        self, transaction: str, progress: StepProgress, error: str, now_ms: int
    ) -> None:
        load = self._load_of(progress)
        if _is_new_work(progress):
            load.breaker.on_not_serving(transaction, error, now_ms)
        else:
            load.breaker.on_sign_of_life(now_ms)

    def on_timeout(self, transaction: str, progress: StepProgress, now_ms: int) -> None:
        self._load_of(progress).breaker.on_timeout(transaction, now_ms)

    def may_retry(self, progress: StepProgress, now_ms: int) -> bool:
        """Take a token from the service's retry budget; return whether one was available."""
        load = self._load_of(progress)
        return progress.is_rejected or (load.poll_budget if progress.waits else load.budget).take(
            now_ms
        )

    def queue_for_budget(self, progress: StepProgress, now_ms: int) -> int:
        """Return the ms until a poll that has found the budget empty may look again.

        The looks are spaced out, so that their cost does not grow with the number of polls.
        """
        load = self._load_of(progress)
        gap_ms = 1_000 / (LOOKS_PER_TOKEN * self._policy.repeats_per_s)
        load.last_look_ms = max(load.last_look_ms, now_ms) + gap_ms
        return int(load.last_look_ms) - now_ms

    def breaker_wait_ms(self, transaction: str, progress: StepProgress, now_ms: int) -> int:
        """Return how long the service's breaker delays the step's message; 0 means send now."""
        if self._load_of(progress).breaker.may_send(now_ms, finishing=not _is_new_work(progress)):
            return 0
        return spread_ms(
            self._policy.breaker.probe_ms, now_ms, f"{transaction}/{progress.step.name}"
        )

    def find_down(self, services: Iterable[str], now_ms: int) -> str:
        """Return the first of these services whose breaker blocks new transactions, or ""."""
        for name in services:
            found = self._services.get(name)
            if found is not None and not found.breaker.may_begin(now_ms):
                return name
        return ""

    def is_down(self, services: Iterable[str]) -> bool:
        found = (self._services.get(name) for name in services)
        return any(
            load is not None and load.breaker.state is not BreakerState.CLOSED for load in found
        )

    @property
    def retry_after_ms(self) -> int:
        """Return the delay in ms before retrying at a service that is down."""
        return self._policy.breaker.probe_ms

    def breakers(self) -> dict[str, BreakerReport]:
        return {name: self._report(load.breaker) for name, load in sorted(self._services.items())}

    def find_overload(
        self,
        operations: Iterable[tuple[str, str]],
        waiting_max: int,
        outside_max: int,
        now_ms: int,
        *,
        has_caller: bool = True,
    ) -> Overload | None:
        """The first of these (service, operation) pairs for which too many steps wait."""
        for name, operation in operations:
            found = self._services.get(name)
            if found is None:
                continue
            if _is_service_full(found, waiting_max, has_caller=has_caller):
                why = f"too many transactions are waiting for {name}"
                return Overload(name, why, self._is_moving(name, "", now_ms))
            if not found.awaiting_outside:
                continue
            unattended = found.unattended[operation]
            count = found.awaiting_outside[operation] - unattended if has_caller else unattended
            if count >= outside_max:
                what = (
                    f"locks in {operation!r} of {name}"
                    if found.has_lock_waits
                    else f"external calls that {operation!r} of {name} has made"
                )
                why = f"{count} transactions are waiting for {what}"
                return Overload(name, why, self._is_moving(name, operation, now_ms))
        return None

    def may_find_overload(self, waiting_max: int, outside_max: int) -> bool:
        """Whether `find_overload` could report an overload for any operation at all."""
        return self.awaiting_outside >= outside_max or any(
            load.waiting >= waiting_max for load in self._services.values()
        )

    def check(self, steps: Iterable[StepProgress]) -> None:
        """Raise `InvariantViolation` unless the bulkheads count exactly the steps that wait."""
        waiting: Counter[str] = Counter()
        outside = 0
        unattended = 0
        for progress in steps:
            waiting[progress.step.service] += 1 if progress.awaits_service else 0
            if progress.awaits_outside:
                outside += 1
            is_counted = progress.awaits_service or progress.awaits_outside
            if is_counted and progress.is_unattended:
                unattended += 1
        if unattended != sum(load.unattended.total() for load in self._services.values()):
            raise InvariantViolation(f"the bulkheads miscount {unattended} steps without a caller")
        counted = Counter({name: load.waiting for name, load in self._services.items()})
        if (counted, self.awaiting_outside) != (waiting, outside):
            raise InvariantViolation(
                f"the bulkheads count {dict(counted)} and {self.awaiting_outside} external calls, "
                f"but the steps give {dict(waiting)} and {outside}"
            )

    def _is_moving(self, service: str, operation: str, now_ms: int) -> bool:
        return now_ms - self._full_since_ms.setdefault((service, operation), now_ms) < STALLED_MS

    def _load_of(self, progress: StepProgress) -> ServiceLoad:
        name = progress.step.service
        found = self._services.get(name)
        if found is None:
            policy = self._policy
            found = ServiceLoad(
                RetryBudget(policy.repeats_per_s, policy.repeats_percent),
                RetryBudget(policy.repeats_per_s),
                Breaker(policy.breaker, lambda breaker, why: self._on_change(name, breaker, why)),
            )
            self._services[name] = found
        return found

    def _report_to_breaker(self, load: ServiceLoad, progress: StepProgress, now_ms: int) -> None:
        if _is_new_work(progress):
            load.breaker.on_good_answer(now_ms)
        else:
            load.breaker.on_sign_of_life(now_ms)

    def _on_change(self, service: str, breaker: Breaker, why: str) -> None:
        opened = breaker.state is not BreakerState.CLOSED
        self.open_breakers += 1 if opened else -1
        event, level = ("breaker_opened", "WARNING") if opened else ("breaker_closed", "INFO")
        self._log(LogEvent(event, level, transaction="", service=service, message=why))

    def _report(self, breaker: Breaker) -> BreakerReport:
        if breaker.state is BreakerState.CLOSED:
            return BreakerReport(breaker.state, breaker.since_ms)
        return BreakerReport(
            breaker.state,
            breaker.since_ms,
            breaker.cause,
            breaker.last_error,
            self.retry_after_ms,
            breaker.failing_since_ms,
        )


def _is_service_full(load: ServiceLoad, waiting_max: int, *, has_caller: bool) -> bool:
    """Steps without a caller have room of their own. Any excess takes the others' room."""
    extra = max(1, waiting_max // UNATTENDED_PARTS)
    if has_caller:
        return load.waiting - min(load.unattended[""], extra) >= waiting_max
    return load.unattended[""] >= extra


def _is_new_work(progress: StepProgress) -> bool:
    """Whether the step's message is a prepare or a perform, not a commit or a rollback."""
    return progress.step.is_performed or progress.kind is Kind.PREPARE
