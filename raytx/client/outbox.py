"""Makes sure that a client's submits, cancels and events are stored or reported when it closes."""

# ruff: noqa: SLF001 - the outbox keeps its notes on the handles

import logging
import threading
import time
from collections import defaultdict, deque
from collections.abc import Callable, Collection
from itertools import islice
from typing import Any, Final

from raytx.client.connection import Connection
from raytx.client.handle import Handle, Pending
from raytx.errors import DefiniteError, ErrorCode, IndefiniteError, RaytxError, unreachable_error
from raytx.hazards.rules import DEFAULT_RULES, Hazard, HazardRules, tagged
from raytx.patience import Patience
from raytx.rpc.bundling import BUNDLE_MAX
from raytx.telemetry.event_log import tell_program
from raytx.wire.messages import SubmitRequest

# A closing client gives up when the deployment has confirmed nothing for this long.
HAND_OVER_S = 10.0
# It gives up sooner if no deployment is running or starting.
ABSENT_S: Final = 2.0
# A server that never reads its handles must not run out of memory.
FAILURES_MAX: Final = 100_000
NAMES_SHOWN: Final = 5
# Callbacks may submit more during the hand-over, but must not prolong it for ever.
ROUNDS_MAX: Final = 8
_LOOK_S: Final = 0.1
# The same request may be accepted later. Any other definite error is a permanent refusal.
_PASSING: Final = (
    ErrorCode.OVERLOADED,
    ErrorCode.DRAINING,
    ErrorCode.PAUSED,
    ErrorCode.SALES_HELD,
    ErrorCode.UNAVAILABLE,
    ErrorCode.DISK_FULL,
)
# A correct program can lose a race against a timeout or another event, so these are only warnings.
_LOST_RACES: Final = (ErrorCode.TOO_LATE, ErrorCode.EVENT_CONFLICT)


class Outbox:
    """Knows which requests of one client have failed without the program having asked."""

    def __init__(self) -> None:
        # Errors are kept as text, because a traceback would keep the client alive.
        self._failures: dict[str, str] = {}
        # The code and the message of each permanent refusal.
        self._refusals: dict[str, tuple[str, str]] = {}

    def add[PendingT: Pending[Any]](self, handle: PendingT, name: str) -> PendingT:
        """Follow a request. It takes the place of an earlier request with the same name."""
        if self._failures or self._refusals:
            self.forget(name)
        handle._report_to(self, name)
        return handle

    def failed(self, name: str, error: RaytxError) -> None:
        if isinstance(error, IndefiniteError) or error.code in _PASSING:
            if len(self._failures) < FAILURES_MAX:
                self._failures[name] = str(error)
        elif len(self._refusals) < FAILURES_MAX:
            self._refusals[name] = error.code, error.message

    def forget(self, name: str) -> None:
        self._failures.pop(name, None)
        self._refusals.pop(name, None)

    def hand_over(self, connection: Connection, timeout_s: float | None) -> None:
        """Wait until every request is stored or refused, and note the others as failures."""
        try:
            if timeout_s != 0:
                self._wait(connection, timeout_s)
        finally:
            text = "the deployment did not confirm it before the client closed"
            why = connection.why_waiting()
            error = unreachable_error(f"{text} ({why})" if why else text)
            for handle in self._unconfirmed(connection):
                name = handle._unread_as
                handle._unread_as = ""
                if name:
                    self.failed(name, error)

    def take_error_or_refusal(self, rules: HazardRules) -> RaytxError | None:
        """Like `take_error`, but an unread refusal is an error too, unless the app allows it."""
        unread = {
            name: why for name, why in self._refusals.copy().items() if why[0] not in _LOST_RACES
        }
        failure = self.take_error(rules)
        if failure or not (unread and rules.refuses(Hazard.UNREAD_REFUSAL)):
            return failure
        code, message = next(iter(unread.values()))
        text = (
            f"{len(unread):,} of this client's requests were refused, and their handles were never "
            f"read ({_some_of(unread)}): read each handle, and deal with its error. First reason: "
            f"{message}"
        )
        return DefiniteError(ErrorCode(code), rules.refusal(Hazard.UNREAD_REFUSAL, text))

    def take_error(self, rules: HazardRules = DEFAULT_RULES) -> IndefiniteError | None:
        """Log the permanent refusals since the last call, and describe the other failures."""
        self._log_refusals(rules)
        failures = self._failures.copy()
        self._failures = {}
        if not failures:
            return None
        count = f"{'at least ' if len(failures) == FAILURES_MAX else ''}{len(failures):,}"
        names = _some_of(failures)
        first = next(iter(failures.values()))
        advice = ", and pass wait_ms to submit" if first.startswith(ErrorCode.OVERLOADED) else ""
        return unreachable_error(
            f"{count} of this client's requests may not have been accepted ({names}). The first "
            f"failed with {first}. Send them again with the same keys{advice}"
        )

    def _log_refusals(self, rules: HazardRules) -> None:
        """Log one line for each code, so that a harmless refusal cannot hide a serious one."""
        refusals = self._refusals.copy()
        self._refusals = {}
        by_code: defaultdict[str, list[str]] = defaultdict(list)
        for name, (code, _) in refusals.items():
            by_code[code].append(name)
        for code, names in by_code.items():
            count = f"{'at least ' if len(refusals) == FAILURES_MAX else ''}{len(names):,}"
            level = logging.WARNING if code in _LOST_RACES else logging.ERROR
            text = "%s of this client's requests were refused with %s (%s). First reason: %s"
            if code not in _LOST_RACES:
                if Hazard.UNREAD_REFUSAL in rules.allowed:
                    continue
                text = tagged(Hazard.UNREAD_REFUSAL, text)
            tell_program(level, text, count, code, _some_of(names), refusals[names[0]][1])

    def _unconfirmed(self, connection: Connection) -> list[Pending[Any]]:
        return [
            handle
            for handle in connection.pending()
            if handle._outbox is self and not handle._done and not handle._is_stored()
        ]

    def _wait(self, connection: Connection, timeout_s: float | None) -> None:
        patience = Patience(HAND_OVER_S)
        began_s = time.monotonic()
        present_s = began_s

        def is_over() -> bool:
            nonlocal present_s
            if timeout_s is not None:
                return time.monotonic() > began_s + timeout_s
            if not connection.is_deployment_absent():
                present_s = time.monotonic()
            return patience.is_over() or time.monotonic() > present_s + ABSENT_S

        for _ in range(ROUNDS_MAX):
            # Ask about one bundle at a time, because submits that wait for admission are polled.
            receipts = (_receipt(connection, handle) for handle in self._unconfirmed(connection))
            asked = deque(islice(receipts, BUNDLE_MAX))
            if not asked:
                return
            while asked:
                if not _arrives(asked.popleft(), is_over):
                    return
                patience.renew()
                asked.extend(islice(receipts, 1))


def _some_of(names: Collection[str]) -> str:
    shown = ", ".join(islice(names, NAMES_SHOWN))
    return f"{shown}, ..." if len(names) > NAMES_SHOWN else shown


def _receipt(connection: Connection, handle: Pending[Any]) -> Pending[Any]:
    """Return a handle that is done once the request is stored or refused."""
    if isinstance(handle, Handle) and handle.number and not handle._done:
        request = connection.unanswered(handle.number)
        if isinstance(request, SubmitRequest | None):
            return connection.follower.accepted(handle)
    return handle


def _arrives(receipt: Pending[Any], is_over: Callable[[], bool]) -> bool:
    arrived = threading.Event()
    receipt._on_done(lambda _: arrived.set())
    while not (receipt._done or is_over()):
        arrived.wait(_LOOK_S)
    return receipt._done
