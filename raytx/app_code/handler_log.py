"""Adds the transaction, service and step to the lines that a handler logs.

loguru puts them into a record's `extra`. A record of the `logging` module gets them at the end of
its message, because its formatter would not show further attributes.
"""

import logging
from contextvars import Context
from functools import cache
from typing import Any, Final

# `logger.contextualize` sets this variable, but costs ten times as much for each call of a handler.
from loguru._logger import context as _extra

FIELDS: Final = ("transaction", "service", "step")


def in_step(context: Context, transaction: str, service: str, step: str) -> Context:
    """Name the step whose handler will run in a new context, and return that context."""
    context.run(_extra.set, {"transaction": transaction, "service": service, "step": step})
    return context


def current_step() -> dict[str, str]:
    """Return the `FIELDS` of the running handler, or nothing outside a handler."""
    extra = _extra.get()
    if all(name in extra for name in FIELDS):
        return {name: extra[name] for name in FIELDS}
    return {}


@cache
def mark_standard_records() -> None:
    """Let the `logging` module name a handler's step from now on. Other records do not change."""
    make_record = logging.getLogRecordFactory()

    def make_marked_record(*arguments: Any, **options: Any) -> logging.LogRecord:
        record = make_record(*arguments, **options)
        if type(record) is logging.LogRecord and (step := current_step()):
            return _HandlerRecord(record, step)
        return record

    logging.setLogRecordFactory(make_marked_record)


class _HandlerRecord(logging.LogRecord):
    """Its `msg` stays as the app wrote it, because error trackers group records by that."""

    def __init__(self, record: logging.LogRecord, step: dict[str, str]) -> None:
        vars(self).update(vars(record))
        self._raytx_step = " ".join(f"{name}={value}" for name, value in step.items())

    def getMessage(self) -> str:  # noqa: N802 - see `LogRecord`
        text = super().getMessage()
        # A JSON object must stay valid, and a `QueueHandler` stores the whole text as `msg`.
        if text.startswith("{") or self._raytx_step in text:
            return text
        return f"{text} {self._raytx_step}"
