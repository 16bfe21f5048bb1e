"""Runs a sample at the time when it was written, so that its sleepers do not time out as it ages."""

import time
from collections.abc import Iterator
from contextlib import closing, contextmanager
from pathlib import Path
from unittest.mock import patch

from raytx import App, Client, connect
from raytx.storage.engines import place_at
from raytx.orchestrator.transaction_log.reader import LogReader
from release.reading import raytx


@contextmanager
def running_at_its_date(data: Path, app: App | str, later_s: int = 60) -> Iterator[Client]:
    """Deploy in this process, whose clock starts `later_s` after the sample's last transaction began."""
    written_ms = max(
        row["began_ms"] for row in raytx(data, "list", "--limit", "10000")["transactions"]
    )
    offset_ns = (written_ms + later_s * 1_000) * 1_000_000 - time.monotonic_ns()
    with (
        patch("time.time_ns", lambda: time.monotonic_ns() + offset_ns),
        patch("time.time", lambda: time.time_ns() / 1e9),
        connect(data, app=app, in_process=True) as client,
    ):
        yield client


def was_woken_by_event(data: Path, key: str) -> bool:
    with closing(LogReader(place_at(data).read_log())) as log:
        flow = log.by_key(key).flow
    return flow.wait is None and flow.wakes[-1].by_event
