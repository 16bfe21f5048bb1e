"""Tracks whether an external provider is available, judging by the calls of async handlers."""

import time
from collections import deque
from collections.abc import Callable

from raytx.actors.runtime.handler_state.cache import LruCache
from raytx.actors.runtime.providers.call_errors import (
    attribute_of,
    is_replay,
    is_unreachable,
    members_of,
)
from raytx.actors.runtime.providers.rate_limits import RateLimit
from raytx.definitions.settings import BreakerPolicy
from raytx.shared_policy.circuit_breaker import PROBES, QUIET_PROBES, Breaker, BreakerState
from raytx.telemetry.event_log import log_event
from raytx.wire.statuses import BreakerReport

# The maximum number of failing transactions to remember.
FAILING_MAX = 65_536


class Provider:
    """The provider that a service calls, with a circuit breaker of its own.

    The breaker opens when the calls of several transactions fail in a row because the provider is
    unreachable, times out or answers with a status of 500 or more. Commits and rollbacks continue,
    and a few new prepares probe whether the provider has recovered. Other new prepares wait for
    those probes, because the failures may have been specific to individual requests. The waiting
    prepares are refused only while the probes keep failing too. Retries, and prepares that were
    already queued, get the probes that new prepares leave unused.

    If one transaction keeps failing while others succeed, the provider may just be replaying a
    stored error. That transaction's failures therefore count only until the next successful call.
    """

    def __init__(
        self, service: str, policy: BreakerPolicy, monotonic_s: Callable[[], float] = time.monotonic
    ) -> None:
        self._service = service
        self._monotonic_s = monotonic_s
        self._policy = policy
        self._breaker = Breaker(policy, self._log_change)
        # The number of consecutive transactions whose first failure happened while the breaker was
        # open, and the time of the latest such failure.
        self._failed_probes = 0
        self._probe_failed_ms = 0
        self._answers = 0
        # For each transaction, the value of `_answers` at its first failure.
        self._first_failures: LruCache[str, int] = LruCache(FAILING_MAX)
        # When the latest probes began.
        self._probes_ms: deque[int] = deque(maxlen=PROBES)

    @property
    def is_doubted(self) -> bool:
        return self._breaker.state is not BreakerState.CLOSED

    @property
    def problem(self) -> str:
        """Why new prepares wait or are refused."""
        return f"the provider of {self._service} is not responding: {self._breaker.last_error}"

    @property
    def retry_after_ms(self) -> int:
        """When a prepare that waits for the probes should be sent again."""
        return max(self._policy.probe_ms // 2, 1)

    def report(self) -> dict[str, BreakerReport]:
        """Describe the breaker by service, as a shard does; empty while it is closed."""
        breaker = self._breaker
        if breaker.state is BreakerState.CLOSED:
            return {}
        to_wall_ms = time.time_ns() // 1_000_000 - self._now_ms()
        report = BreakerReport(
            "open",
            breaker.since_ms + to_wall_ms,
            breaker.cause,
            self.problem,
            failing_since_ms=breaker.failing_since_ms + to_wall_ms,
        )
        return {self._service: report}

    def is_down(self) -> bool:
        """Whether the probes keep failing, so that there is no point in waiting for them."""
        return self._failed_probes >= self._policy.failures and self._has_failed_lately()

    def may_begin(self) -> bool:
        """Whether a new transaction may call the provider; called from the store's thread."""
        return self._breaker.may_begin(self._now_ms())

    def may_call(self, *, is_admitted: bool) -> bool:
        """Whether a prepare may call now. One that `may_begin` has admitted always may."""
        # After a success, the earlier failures may have concerned only their own requests.
        if not self.is_doubted or self._breaker.has_answered:
            return True
        now_ms = self._now_ms()
        recent = [at_ms for at_ms in self._probes_ms if now_ms - at_ms < self._policy.probe_ms]
        if len(recent) >= PROBES and not is_admitted:
            return False
        self._probes_ms.append(now_ms)
        return True

    def answered(self) -> None:
        """Record that the provider was available for a call, even if the call failed otherwise."""
        self._answers += 1
        self._failed_probes = 0
        self._breaker.on_good_answer(self._now_ms())

    def failed(self, transaction: str, error: BaseException, message: str) -> None:
        # A replayed answer does not show whether the provider is healthy now.
        fresh = [member for member in members_of(error) if not is_replay(member)]
        if not fresh:
            return
        if not any(map(is_unreachable, fresh)):
            self.answered()
            return
        first = self._first_failures.get(transaction, -1)
        if first < 0 and self._breaker.state is not BreakerState.CLOSED:
            self._failed_probes = self._failed_probes + 1 if self._has_failed_lately() else 1
            self._probe_failed_ms = self._now_ms()
        if first in (-1, self._answers):
            self._first_failures.put(transaction, self._answers)
            self._breaker.on_not_serving(transaction, message, self._now_ms())

    def _has_failed_lately(self) -> bool:
        """Whether the last failed probe is recent enough to reflect the provider's state."""
        return self._now_ms() - self._probe_failed_ms <= QUIET_PROBES * self._policy.probe_ms

    def _now_ms(self) -> int:
        return int(self._monotonic_s() * 1_000)

    def _log_change(self, breaker: Breaker, why: str) -> None:
        opened = breaker.state is not BreakerState.CLOSED
        log_event(
            "provider_breaker_opened" if opened else "provider_breaker_closed",
            level="WARNING" if opened else "INFO",
            service=self._service,
            message=f"{why}; last error: {breaker.last_error}" if opened else why,
        )


def has_unusable_rate_limit(service: object) -> bool:
    """A method of that name is no setting."""
    declared = attribute_of(service, "rate_limit")
    return not (declared is None or isinstance(declared, RateLimit) or callable(declared))


def rate_limit_of(service: object) -> RateLimit | None:
    """Return a service's declared limit. An attribute of another type is the app's own."""
    declared = attribute_of(service, "rate_limit")
    return declared if isinstance(declared, RateLimit) else None
