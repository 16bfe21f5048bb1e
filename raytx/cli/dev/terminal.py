"""What `raytx dev` prints while the app runs: a line for each order, and each traceback once."""

import logging
import re
import threading
import time
from collections.abc import Collection
from typing import Final

import typer

from raytx.admin.deployed import open_log
from raytx.admin.transactions.descendants import ChildView
from raytx.admin.transactions.folding import order_of, subflow_children
from raytx.admin.transactions.listed import one_line, returned_values
from raytx.admin.transactions.waits import awaited
from raytx.cli.output import ID_CHARS
from raytx.limits import escape_control_characters
from raytx.orchestrator.transaction_log.reader import LogReader, TransactionSummary
from raytx.storage.place import Place
from raytx.telemetry.event_log import SUPERVISOR, iso
from raytx.values.redaction import as_written, redact

_POLL_S: Final = 0.05
_VALUE_CHARS_MAX: Final = 80
_NAMED_MAX: Final = 10
# This puts a child below the name of its order's flow.
_INDENT: Final = " " * 23
# A longer traceback loses its middle, which is usually inside a library.
_FIRST_LINES = 9
_LAST_LINES = 9
_COLOURS: Final = {"committed": "green", "aborted": "red", "parked": "yellow"}
# An order's own line says more than these events.
_LEFT_OUT: Final = re.compile(r"\S+ (parked|in_doubt) ")
_FIELDS: Final = re.compile(r"^(\S+) \w+ (?:\w+=\S+ )*?message=")


def say(text: str, colour: str | None = None) -> None:
    typer.secho("\n".join(map(escape_control_characters, text.split("\n"))), fg=colour)


class WarningLines(logging.Handler):
    """Prints the records of the logger "raytx", but not again for a retry."""

    def __init__(self) -> None:
        super().__init__(logging.WARNING)
        self._seen: set[int] = set()

    def emit(self, record: logging.LogRecord) -> None:
        text = re.sub(r" attempt=\d+", "", record.getMessage())
        if hash(text) in self._seen or _LEFT_OUT.match(text):
            return
        self._seen.add(hash(text))
        if (start := text.find('\n  File "')) < 0:
            say(f"warning: {_FIELDS.sub(_subject, text)}", "yellow")
            return
        lines = text[start + 1 :].splitlines()
        if len(lines) > _FIRST_LINES + _LAST_LINES + 1:
            lines[_FIRST_LINES:-_LAST_LINES] = ["  [...] (`raytx show` has the rest)"]
        say("\n".join(["Traceback (most recent call last):", *lines]))


class OrderLines(threading.Thread):
    """Prints a line whenever an order ends, falls asleep or is parked, and its subflows below it.

    Create it before the deployment starts, so that it sees the work that the start resumes.
    """

    def __init__(self, place: Place) -> None:
        super().__init__(name="raytx-order-lines", daemon=True)
        self._place = place
        self._sequence = 0
        self._shown: dict[str, tuple[str, str]] = {}
        self._shown_children = set[ChildView]()
        if place.manifest():
            with open_log(place) as log:
                self._sequence = log.end.sequence

    def run(self) -> None:
        with open_log(self._place) as log:
            while True:
                changed = {}
                for record in log.records_after(self._sequence):
                    self._sequence = changed[record.record.transaction] = record.sequence
                for order in filter(None, map(log.lookup, changed)):
                    self.show(log, order)
                time.sleep(_POLL_S)
                log.renew()

    def show(self, log: LogReader, changed: TransactionSummary) -> None:
        if not order_of(changed):
            self._show_order(log, changed)
        elif changed.parked:
            # Its order may go on waiting, and so get no line of its own.
            self._show_parked_child(log, changed)

    def _show_order(self, log: LogReader, order: TransactionSummary) -> None:
        state, detail = found = _state_of(log, order)
        if state and self._shown.get(order.transaction) != found:
            self._shown[order.transaction] = found
            line = f"{time.strftime('%X')}  {state:<9}  {_name_of(order)}  {detail}"
            say(line.rstrip(), _COLOURS.get(state))
            for child in subflow_children(log, [order]).get(order.transaction, ()):
                if child not in self._shown_children:
                    self._shown_children.add(child)
                    say(f"{_INDENT}{child.title}: {child.status}")

    def _show_parked_child(self, log: LogReader, child: TransactionSummary) -> None:
        state, detail = found = _state_of(log, child)
        order = log.lookup(order_of(child))
        if order and self._shown.get(child.transaction) != found:
            self._shown[child.transaction] = found
            line = (
                f"{time.strftime('%X')}  {state:<9}  {_name_of(order)}  in {child.flow}: {detail}"
            )
            say(line, _COLOURS[state])


def name_orders(place: Place, transactions: Collection[str]) -> None:
    with open_log(place) as log:
        for order in filter(None, map(log.lookup, sorted(transactions)[:_NAMED_MAX])):
            say(f"  {_name_of(order)}  {' '.join(_state_of(log, order))}")
    if len(transactions) > _NAMED_MAX:
        say(f"  and {len(transactions) - _NAMED_MAX:,} more")


def _subject(fields: re.Match[str]) -> str:
    return "" if fields[1] == SUPERVISOR else f"{fields[1]}: "


def _name_of(order: TransactionSummary) -> str:
    key = " ".join(as_written(order.business_key or order.key).split())
    return f"{order.flow}  {key or order.transaction[:ID_CHARS]}"


def _state_of(log: LogReader, order: TransactionSummary) -> tuple[str, str]:
    if order.parked_steps:
        step = order.parked_steps[0]
        return "parked", f"{_reason(step.code, step.message)}; the next save retries it"
    if order.code:
        return "aborted", _reason(order.code, order.message)
    if order.decided_ms:
        values = returned_values(log, [order]).values()
        return "committed", "".join(one_line(value, _VALUE_CHARS_MAX) for value in values)
    if order.wait is None:
        return "", ""
    stored = log.stored(order.transaction)
    if stored is None or order.wait != stored.begun.delay().wait:
        return "waiting", f"for {awaited(order.wait)}"
    # The log stores the time before a start like a timer, even if that start is due at once.
    is_later = order.wait.until_ms > order.wait.since_ms
    return ("waiting", f"to start at {iso(order.wait.until_ms)}") if is_later else ("", "")


def _reason(code: str, message: str) -> str:
    return f"{code}: {' '.join(redact(message).split())}" if message else code
