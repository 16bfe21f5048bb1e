"""Tracks whether an external provider is available, judging by the calls of async handlers."""

import errno
import socket
import time
from collections.abc import Callable, Mapping
from email.message import Message
from http import HTTPStatus
from typing import Final, NamedTuple
from urllib.error import URLError

from raytx.actors.runtime.handler_state.cache import LruCache
from raytx.actors.runtime.providers.rate_limits import PAUSE_MS_DEFAULT, RateLimit, RateLimited
from raytx.orchestrator.core.load.circuit_breaker import QUIET_PROBES, Breaker, BreakerState
from raytx.orchestrator.core.load.service_limits import BreakerReport
from raytx.orchestrator.definitions.limit_policies import BreakerPolicy
from raytx.orchestrator.rpc.http_connections import HttpAnswer
from raytx.orchestrator.telemetry.event_log import log_event

# The maximum number of failing transactions to remember.
FAILING_MAX = 65_536
_UNREACHABLE = (ConnectionError, TimeoutError, socket.gaierror)
# The base classes of HTTP clients' connection errors, by name since they may not be installed.
_UNREACHABLE_NAMES: Final = frozenset(
    {
        "aiohttp.ClientConnectionError",
        "httpx.TransportError",
        "httpx2.TransportError",
        "requests.ConnectionError",
        "requests.Timeout",
        "urllib3.HTTPError",
    }
)
# Subclasses of those errors that concern only a single request.
_REQUEST_ERROR_NAMES: Final = frozenset(
    {
        "httpx.LocalProtocolError",
        "httpx.UnsupportedProtocol",
        "httpx2.LocalProtocolError",
        "httpx2.UnsupportedProtocol",
        "urllib3.DecodeError",
        "urllib3.LocationValueError",
    }
)
_UNREACHABLE_ERRNOS = (
    errno.EHOSTDOWN,
    errno.EHOSTUNREACH,
    errno.ENETDOWN,
    errno.ENETUNREACH,
    errno.ETIMEDOUT,
)
# 501 Not Implemented is excluded, because it concerns the request rather than the server.
_SERVER_ERRORS: Final = frozenset(range(500, 600)) - {501}
_CLIENT_ERRORS: Final = frozenset(range(400, 500)) - {HTTPStatus.REQUEST_TIMEOUT}
# How smtplib and aiosmtplib report a bad address.
_BAD_RECIPIENT_NAMES: Final = ("SMTPRecipientRefused", "SMTPRecipientsRefused")


class Provider:
    """The provider that a service calls, with a circuit breaker of its own.

    The breaker opens when the calls of several transactions fail in a row because the provider is
    unreachable, times out or answers with a status of 500 or more. Commits and rollbacks continue,
    and a few new prepares probe whether the provider has recovered. Other new prepares wait for
    those probes, because the failures may have been specific to individual requests. The waiting
    prepares are refused only while the probes keep failing too.

    If one transaction keeps failing while others succeed, the provider may just be replaying a
    stored error. That transaction's failures therefore count only until the next successful call.
    """

    def __init__(
        self, service: str, policy: BreakerPolicy, monotonic_s: Callable[[], float] = time.monotonic
    ) -> None:
        self._service, self._monotonic_s = service, monotonic_s
        self._policy, self._breaker = policy, Breaker(policy, self._log_change)
        # The number of consecutive transactions whose first failure happened while the breaker was
        # open, and the time of the latest such failure.
        self._failed_probes = self._probe_failed_ms = 0
        self._answers = 0
        # For each transaction, the value of `_answers` at its first failure.
        self._first_failures: LruCache[str, int] = LruCache(FAILING_MAX)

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
        since_ms = time.time_ns() // 1_000_000 - (self._now_ms() - breaker.since_ms)
        return {self._service: BreakerReport("open", since_ms, breaker.cause, self.problem, 0)}

    def is_down(self) -> bool:
        """Whether the probes keep failing, so that there is no point in waiting for them."""
        return self._failed_probes >= self._policy.failures and self._has_failed_lately()

    def may_begin(self) -> bool:
        """Whether a new transaction may call the provider; called from the store's thread."""
        return self._breaker.may_begin(self._now_ms())

    def answered(self) -> None:
        """Record that the provider was available for a call, even if the call failed otherwise."""
        self._answers += 1
        self._failed_probes = 0
        self._breaker.on_good_answer(self._now_ms())

    def failed(self, transaction: str, error: BaseException, message: str) -> None:
        if _is_replay(error) or _is_replay(error.__cause__):
            # A replayed answer does not show whether the provider is healthy now.
            return
        if not is_unreachable(error):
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


class Delay(NamedTuple):
    """The delay that a provider has asked for in its answer to a failed call."""

    ms: int = 0
    # Whether the provider has turned the call away; see `Rejections`.
    is_rejection: bool = False
    # Whether the provider is healthy, and has only received too many calls.
    is_rate_limit: bool = False
    # Whether the handler has said that the delay applies to all calls of the service.
    is_for_all: bool = False


def requested_delay(error: BaseException) -> Delay:
    """Read the delay from an error, its cause, or the errors of a task group."""
    if isinstance(error, BaseExceptionGroup):
        return max(map(requested_delay, error.exceptions))
    return max(_delay_in(error), _delay_in(error.__cause__))


def has_bare_rate_limit(service: object) -> bool:
    return isinstance(_attribute(service, "rate_limit"), int | float)


def rate_limit_of(service: object) -> RateLimit | None:
    """Return a service's declared limit. An attribute of another type is the app's own."""
    declared = _attribute(service, "rate_limit")
    return declared if isinstance(declared, RateLimit) else None


def is_unreachable(error: BaseException) -> bool:
    """Whether an error or its cause shows that a provider is unreachable, slow or broken.

    Statuses such as 400 or 402 concern a single request, and do not count.
    """
    return _is_unreachable(error) or _is_unreachable(error.__cause__)


def is_bad_request(error: BaseException) -> bool:
    """Whether an error or its cause shows that a healthy provider has objected to one request."""
    if isinstance(error, BaseExceptionGroup):
        return all(map(is_bad_request, error.exceptions))
    return not is_unreachable(error) and any(
        _statuses(one) & _CLIENT_ERRORS or type(one).__name__ in _BAD_RECIPIENT_NAMES
        for one in (error, error.__cause__)
    )


def _is_unreachable(error: BaseException | None) -> bool:
    if isinstance(error, URLError) and isinstance(error.reason, BaseException):
        return _is_unreachable(error.reason)
    if isinstance(error, _UNREACHABLE) or _attribute(error, "errno") in _UNREACHABLE_ERRNOS:
        return True
    names = {f"{kind.__module__.partition('.')[0]}.{kind.__name__}" for kind in type(error).__mro__}
    if names & _UNREACHABLE_NAMES:
        return not names & _REQUEST_ERROR_NAMES
    return bool(_statuses(error) & _SERVER_ERRORS)


def _delay_in(error: BaseException | None) -> Delay:
    if isinstance(error, RateLimited):
        return Delay(error.retry_after_ms, is_rejection=True, is_rate_limit=True, is_for_all=True)
    statuses, delay_ms = _statuses(error), HttpAnswer(0, _headers(error), b"").retry_after_ms
    if _is_replay(error):
        return Delay(delay_ms)
    # Some providers, such as GitHub, report a rate limit with 403.
    if HTTPStatus.TOO_MANY_REQUESTS in statuses or (delay_ms and HTTPStatus.FORBIDDEN in statuses):
        return Delay(delay_ms or PAUSE_MS_DEFAULT, is_rejection=True, is_rate_limit=True)
    return Delay(delay_ms, is_rejection=bool(delay_ms and statuses & _SERVER_ERRORS))


def _is_replay(error: BaseException | None) -> bool:
    """Whether the provider has marked its answer as a replay for a known idempotency key."""
    return HttpAnswer(0, _headers(error), b"").is_replay


def _statuses(error: BaseException | None) -> set[int]:
    """Return the numbers in the attributes where HTTP clients keep a response's status."""
    found = (
        _attribute(holder, name)
        for holder in (error, _attribute(error, "response"))
        for name in ("status_code", "status", "code", "http_status")
    )
    return {status for status in found if isinstance(status, int)}


def _headers(error: BaseException | None) -> dict[str, str]:
    """Return the headers of an error's response, with names such as `Retry-After`."""
    found = (_attribute(holder, "headers") for holder in (error, _attribute(error, "response")))
    return {
        str(name).title(): str(value)
        for headers in found
        if isinstance(headers, Mapping | Message)
        for name, value in headers.items()
    }


def _attribute(of: object, name: str) -> object:
    """Return an attribute, or None if it is missing or is a property that raises."""
    try:
        return getattr(of, name, None)
    except Exception:  # noqa: BLE001 - any that it raises
        return None
