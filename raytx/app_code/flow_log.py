"""The logger behind `Tx.log`."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from typing import TYPE_CHECKING

from loguru import logger

if TYPE_CHECKING:
    from loguru import Logger, Record

type FlowLogger = Logger
# In a program's own process, this function sees each line first, and may change it.
FLOW_LINES: ContextVar[Callable[[Record], None] | None] = ContextVar("flow_lines", default=None)


class _Flows:
    are_muted = False


@contextmanager
def flows_muted() -> Iterator[None]:
    """Drop the lines of all flows in this process, which `raytx test` runs thousands of times."""
    before = _Flows.are_muted
    _Flows.are_muted = True
    try:
        yield
    finally:
        _Flows.are_muted = before


def flow_logger(transaction: str, is_silent: Callable[[], bool]) -> Logger:
    """Return a logger for a transaction, which drops each line while `is_silent` returns True.

    The check runs for every line, because a flow may keep a bound logger across a wait.
    """

    def prepare(record: Record) -> None:
        if _Flows.are_muted or is_silent():
            # Every sink ignores a level below 0.
            record["level"].no = -1
        elif take := FLOW_LINES.get():
            take(record)

    return logger.bind(transaction=transaction).patch(prepare)
