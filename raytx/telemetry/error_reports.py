"""Reports errors to the standard logger "raytx.errors", where an error tracker finds them.

The logger does not propagate, because the event log has already printed each error. A record has
the traceback as text and no `exc_info`, whose frames would show a tracker the orders' inputs.
"""

import logging
import re
import sys
import threading
import time
from collections import OrderedDict
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass
from importlib import import_module
from typing import Any, Final

LOGGER: Final = "raytx.errors"
# At most this many transactions with the same error are reported within one period.
REPORTS_MAX: Final = 10
PERIOD_S: Final = 60.0
# A slower handler of the logger continues in the background.
REPORT_S_MAX: Final = 0.5
# The process exits after the event "stuck", without the exit handlers that would send the report.
LAST_REPORT_S_MAX: Final = 2.0
_REMEMBERED_MAX: Final = 10_000
_LEVELS: Final = {"ERROR": logging.ERROR, "CRITICAL": logging.CRITICAL}
_FIELDS: Final = ("event", "transaction", "service", "step", "code", "traceback")
_FRAME: Final = re.compile(r'File "[^"]*", line \d+')
# Database drivers quote rows and parameters from such a line on, up to the next exception's frames.
_QUOTED_VALUES: Final = re.compile(
    r'\n(?:DETAIL:|CONTEXT:|LINE \d+:|\[SQL:|\[parameters:).*?(?=\n  File "|\Z)', re.DOTALL
)


@dataclass(slots=True)
class _Period:
    began_s: float
    reports: int = 0
    left_out: int = 0


class _ToSentry(logging.Handler):
    """Since its version 3, Sentry ignores `logging` unless the app configures that integration."""

    def emit(self, record: logging.LogRecord) -> None:
        sentry = sys.modules.get("sentry_sdk")
        if sentry is not None and sentry.get_client().get_integration("logging") is None:
            import_module("sentry_sdk.integrations.logging").EventHandler().handle(record)

    def flush(self) -> None:
        # `logging` also calls this in the exit handlers, where Sentry has its own.
        if threading.current_thread().name == LOGGER and (sentry := sys.modules.get("sentry_sdk")):
            sentry.flush()


_TO_SENTRY: Final = _ToSentry()


def hide_from_sentry(module: str) -> None:
    """Sentry 2 listens to loguru, and would report each retry that a module logs there."""
    integration = sys.modules.get("sentry_sdk.integrations.logging")
    # Version 3 has given the function a new name, and the old name a new meaning.
    for name in ("ignore_logger_for_events", "ignore_logger"):
        if ignore := getattr(integration, name, None):
            ignore(module)
            return


class ErrorReports:
    """Any thread may use it. `key_of` returns the key of an open transaction, or ""."""

    def __init__(
        self, key_of: Callable[[str], str], clock: Callable[[], float] = time.monotonic
    ) -> None:
        self._key_of = key_of
        self._clock = clock
        self._lock = threading.Lock()
        self._periods: OrderedDict[object, _Period] = OrderedDict()
        self._reported: OrderedDict[object, bool] = OrderedDict()
        # The latest traceback of each transaction, for the report of its parking.
        self._tracebacks: OrderedDict[object, str] = OrderedDict()
        self._logger = logging.getLogger(LOGGER)
        self._logger.propagate = False
        self._logger.addHandler(_TO_SENTRY)

    def note(self, level: str, fields: dict[str, Any]) -> None:
        """Report an event if it is an error, or an unexpected exception of a provider's call."""
        is_unexpected = fields["event"] == "ask_failed" and fields.get("traceback")
        if level not in _LEVELS and not is_unexpected:
            return
        known = {name: fields.get(name) or "" for name in _FIELDS}
        known["traceback"] = _QUOTED_VALUES.sub("", known["traceback"])
        transaction = known["transaction"]
        with self._lock:
            if known["traceback"] and transaction:
                _remember(self._tracebacks, transaction, known["traceback"])
            elif known["event"] == "parked":
                known["traceback"] = self._tracebacks.get(transaction, "")
            left_out = self._admit(_kind_of(known), transaction)
        if left_out is not None:
            known |= {"key": self._key_of(transaction), "left_out": left_out}
            message = _QUOTED_VALUES.sub("", fields.get("message") or "")
            report = (_LEVELS.get(level, logging.ERROR), known, message)
            # A tracker may send the variables of the stack that logs, and this one has inputs.
            reporter = threading.Thread(target=self._log, args=report, name=LOGGER, daemon=True)
            # The system may have no thread left.
            with suppress(RuntimeError):
                reporter.start()
                reporter.join(LAST_REPORT_S_MAX if _is_last(known) else REPORT_S_MAX)

    def _admit(self, kind: object, transaction: str) -> int | None:
        """Return how many reports of this kind were left out, or None if this one must be too."""
        if transaction and (kind, transaction) in self._reported:
            return None
        now_s = self._clock()
        period = self._periods.get(kind)
        if period is None or now_s - period.began_s >= PERIOD_S:
            period = _Period(now_s, left_out=period.left_out if period else 0)
        _remember(self._periods, kind, period)
        _remember(self._reported, (kind, transaction), True)
        if period.reports >= (REPORTS_MAX if transaction else 1):
            period.left_out += 1
            return None
        period.reports += 1
        left_out = period.left_out
        period.left_out = 0
        return left_out

    def _log(self, level: int, known: dict[str, Any], message: str) -> None:
        # Trackers group the records by their template, so it has only what the kind shares.
        title = " ".join(filter(None, (known[name] for name in ("event", "service", "step"))))
        template = f"{title}: ".replace("%", "%%") + "%s"
        details = [f"{name}: {known[name]}" for name in ("key", "transaction") if known[name]]
        if known["left_out"]:
            details.append(f"{known['left_out']} similar errors were not reported")
        text = "\n".join(filter(None, (message, *details, known["traceback"])))
        # `logging.config.dictConfig` disables the loggers that it does not name.
        self._logger.disabled = False
        # The app's handlers and filters may raise anything.
        with suppress(Exception, SystemExit):
            self._logger.log(level, template, text, extra={"raytx": known})
            if _is_last(known):
                for handler in self._logger.handlers:
                    handler.flush()


def _is_last(known: dict[str, Any]) -> bool:
    return bool(known["event"] == "stuck")


def _kind_of(known: dict[str, Any]) -> object:
    """Errors of one kind differ at most in their transactions and messages."""
    frames = tuple(_FRAME.findall(known["traceback"]))
    return known["event"], known["service"], known["step"], known["code"], frames[-1:]


def _remember(recent: OrderedDict[object, Any], key: object, value: object) -> None:
    recent[key] = value
    recent.move_to_end(key)
    if len(recent) > _REMEMBERED_MAX:
        recent.popitem(last=False)
