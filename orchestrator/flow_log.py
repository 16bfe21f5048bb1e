"""The logger behind `Tx.log`."""

from __future__ import annotations

from collections.abc import Callable
from typing import TYPE_CHECKING, TypeAlias

from loguru import logger

if TYPE_CHECKING:
    from loguru import Logger, Record

FlowLogger: TypeAlias = "Logger"


def flow_logger(transaction: str, is_silent: Callable[[], bool]) -> Logger:
    """Return a logger for a transaction, which drops each line while `is_silent` returns True.

    The check runs for every line, because a flow may keep a bound logger across a wait.
    """

    def drop_if_silent(record: Record) -> None:
        if is_silent():
            # Every sink ignores a level below 0.
            record["level"].no = -1

    return logger.bind(transaction=transaction).patch(drop_if_silent)
