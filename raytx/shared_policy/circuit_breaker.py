"""The circuit breaker of one service, which stops new work while the service is unresponsive.

The breaker is `CLOSED` while the service answers, and opens for one of two reasons. The service is
*silent* if attempts of several transactions have timed out and it has sent nothing for a while. It
is *failing* if it replies "not serving", for example because its database is unusable. Errors and
waits in its handlers do not count, because they affect only one transaction.

While the breaker is open, the shard holds back new work (prepares and performs). If the service is
silent, it also holds back commits and rollbacks. A few messages are sent at intervals as probes,
preferably commits and rollbacks. One reply closes the breaker of a silent service. A failing
service needs several good replies in a row.

The breaker only limits traffic. No vote, decision or acknowledgement depends on it, and all
breakers are closed when a shard starts.

Source of the pattern: M. Nygard, "Release It!", 2007, "Circuit Breaker".
"""

from __future__ import annotations

from collections.abc import Callable
from enum import StrEnum

from raytx.definitions.settings import BreakerPolicy

# A failing service's replies are counted in windows of this length.
WINDOW_MS = 5_000
# A single failed bundle must not be enough to open the breaker.
WINDOW_MS_MIN = 1_000
# The breaker opens if at most one reply in five was good.
FAILURES_PER_GOOD_MIN = 4
# The number of probes per `probe_ms`, and of consecutive good replies that close the breaker.
PROBES = 3
# A new transaction may act as a probe once there has been no message to send for this many
# intervals of `probe_ms`.
QUIET_PROBES = 2
LONG_AGO_MS = -(1 << 62)
# Failures that are further apart than this belong to different outages, unless the breaker is open.
OUTAGE_GAP_MS = 120_000


class BreakerState(StrEnum):
    CLOSED = "closed"
    OPEN = "open"
    # Probes are in flight.
    HALF_OPEN = "half_open"


class Cause(StrEnum):
    SILENT = "silent"
    FAILING = "failing"


class Breaker:
    """The circuit breaker of one service, which reports openings and closings to `on_change`.

    Invariant: `has_failures` is false only while the breaker is closed and nothing has failed since
    the counters were reset. Nothing is counted then.
    """

    def __init__(self, policy: BreakerPolicy, on_change: Callable[[Breaker, str], None]) -> None:
        self._policy = policy
        self._on_change = on_change
        self.state = BreakerState.CLOSED
        self.has_failures = False
        # Why the breaker last opened.
        self.cause = Cause.SILENT
        # When the breaker last opened or closed.
        self.since_ms = 0
        self.last_error = ""
        # The first and the latest failure since the service last worked. With little traffic, the
        # breaker opens long after the first one.
        self.failing_since_ms = 0
        self._failed_ms = LONG_AGO_MS
        # The start of the current counting window.
        self._window_ms = 0
        # Replies to prepares and performs in the current window.
        self._errors = 0
        self._good = 0
        # The transactions that got a "not serving" reply, and the transactions that timed out. Each
        # set holds at most `policy.failures` ids.
        self._failing: set[str] = set()
        self._silent: set[str] = set()
        self._silent_since_ms = 0
        # When the breaker last held back any message, and when it last held back a commit or
        # rollback.
        self._blocked_ms = 0
        self._finish_blocked_ms = LONG_AGO_MS
        # The start of the current probe interval, and the number of probes left in it.
        self._probes_since_ms = 0
        self._probes_left = 0
        # The interval and remaining allowance for new transactions that act as probes.
        self._new_since_ms = 0
        self._new_left = 0
        self._good_in_row = 0

    @property
    def has_answered(self) -> bool:
        """Whether the latest reply that counted was a good one."""
        return self._good_in_row > 0

    def on_good_answer(self, now_ms: int) -> None:
        """Record any reply to a prepare or perform other than "not serving"."""
        if not self.has_failures:
            return
        self._silent.clear()
        self._good += 1
        self._good_in_row += 1
        if self.state is not BreakerState.CLOSED:
            if self.cause is Cause.SILENT or self._good_in_row >= PROBES:
                self._close(now_ms)
            return
        self._failed_ms = LONG_AGO_MS
        if now_ms - self._window_ms >= WINDOW_MS:
            self._reset(now_ms)

    def on_sign_of_life(self, now_ms: int) -> None:
        """Record a reply to a commit or rollback, or a service's report that it is still working.

        Such a reply shows that the service is not silent. It does not show that the service can
        take new work.
        """
        if not self.has_failures:
            return
        if self._silent:
            self._failed_ms = LONG_AGO_MS
        self._silent.clear()
        if self.state is not BreakerState.CLOSED and self.cause is Cause.SILENT:
            self._close(now_ms)

    def on_not_serving(self, transaction: str, error: str, now_ms: int) -> None:
        """Record a "not serving" reply to a prepare or perform."""
        if not self._policy.failures:
            return
        self._note_failure(now_ms)
        self._silent.clear()
        self.last_error = error
        self._good_in_row = 0
        if self.state is not BreakerState.CLOSED:
            self.cause = Cause.FAILING
            self.state = BreakerState.OPEN
            return
        self._errors += 1
        if len(self._failing) < self._policy.failures:
            self._failing.add(transaction)
        enough = (
            len(self._failing) >= self._policy.failures
            and now_ms - self._window_ms >= WINDOW_MS_MIN
        )
        if enough and self._errors >= FAILURES_PER_GOOD_MIN * self._good:
            why = (
                f"{self._errors} of {self._errors + self._good} replies said that the service is "
                "not serving"
            )
            self._open(Cause.FAILING, why, now_ms)

    def on_timeout(self, transaction: str, now_ms: int) -> None:
        """Record that a message of any kind was not answered in time."""
        if not self._policy.failures:
            return
        self._note_failure(now_ms)
        if self.state is not BreakerState.CLOSED:
            self.state = BreakerState.OPEN
            return
        if not self._silent:
            self._silent_since_ms = now_ms
        if len(self._silent) < self._policy.failures:
            self._silent.add(transaction)
        silent_ms = now_ms - self._silent_since_ms
        if len(self._silent) >= self._policy.failures and silent_ms >= self._policy.silent_ms:
            self.last_error = "no answer"
            self._open(
                Cause.SILENT,
                "attempts are timing out, and no reply has arrived since the first timeout "
                f"{silent_ms} ms ago",
                now_ms,
            )

    def may_send(self, now_ms: int, *, finishing: bool) -> bool:
        """Return whether a message may be sent, counting it as a probe if the breaker is open.

        `finishing` is true for a commit or a rollback.
        """
        # A service that fails its prepares still answers, and finishing its steps frees what they
        # hold.
        if self.state is BreakerState.CLOSED or (finishing and self.cause is Cause.FAILING):
            return True
        if now_ms - self._probes_since_ms >= self._policy.probe_ms:
            self._probes_since_ms = now_ms
            self._probes_left = PROBES
        # New work may act as a probe only if no commit or rollback was held back recently.
        quiet_ms = QUIET_PROBES * self._policy.probe_ms
        if self._probes_left and (finishing or now_ms - self._finish_blocked_ms >= quiet_ms):
            self._probes_left -= 1
            self.state = BreakerState.HALF_OPEN
            return True
        self._blocked_ms = now_ms
        if finishing:
            self._finish_blocked_ms = now_ms
        return False

    def may_begin(self, now_ms: int) -> bool:
        """Whether a new transaction that needs the service may begin.

        While the breaker is not closed, a few transactions may begin as probes, provided that no
        existing message is waiting to be sent. The call then uses up one of those probes.
        """
        if self.state is BreakerState.CLOSED:
            return True
        if now_ms - self._blocked_ms < QUIET_PROBES * self._policy.probe_ms:
            return False
        if now_ms - self._new_since_ms >= self._policy.probe_ms:
            self._new_since_ms = now_ms
            self._new_left = PROBES
        if not self._new_left:
            return False
        self._new_left -= 1
        return True

    def _open(self, cause: Cause, why: str, now_ms: int) -> None:
        self.state = BreakerState.OPEN
        self.cause = cause
        self.since_ms = now_ms
        # The first probe is sent after `probe_ms`.
        self._probes_since_ms = now_ms
        self._blocked_ms = now_ms
        self._probes_left = 0
        self._good_in_row = 0
        self._finish_blocked_ms = LONG_AGO_MS
        self._on_change(self, why)

    def _close(self, now_ms: int) -> None:
        open_ms = now_ms - self.since_ms
        self.state = BreakerState.CLOSED
        self.since_ms = now_ms
        self._failed_ms = LONG_AGO_MS
        self._reset(now_ms)
        self._on_change(
            self, f"the service is answering again; the breaker was open for {open_ms} ms"
        )

    def _note_failure(self, now_ms: int) -> None:
        """Start a new window if this is the first failure or the current window has ended."""
        if self.state is BreakerState.CLOSED and now_ms - self._failed_ms > OUTAGE_GAP_MS:
            self.failing_since_ms = now_ms
        self._failed_ms = now_ms
        if not self.has_failures or (
            self.state is BreakerState.CLOSED and now_ms - self._window_ms >= WINDOW_MS
        ):
            # Keep the timeouts, because a service may stay silent for longer than one window.
            silent = self._silent
            self._reset(now_ms)
            self._silent = silent
            self.has_failures = True

    def _reset(self, now_ms: int) -> None:
        self.has_failures = False
        self._window_ms = now_ms
        self._good = 0
        self._errors = 0
        self._good_in_row = 0
        self._failing = set()
        self._silent = set()
