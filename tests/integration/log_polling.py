"""Waits for transactions to appear in the log of a running deployment."""

from __future__ import annotations

from contextlib import closing
from pathlib import Path
from typing import Any

from raytx.orchestrator.transaction_log.queries import TransactionQuery
from raytx.orchestrator.transaction_log.reader import LogReader
from raytx.storage.data_directory import DataDirectory


def found(data: Path, **query: Any) -> list[Any]:
    with closing(LogReader(DataDirectory(data).read_log())) as log:
        return log.find(TransactionQuery(**query))
