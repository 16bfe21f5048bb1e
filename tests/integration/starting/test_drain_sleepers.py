"""Sleeping flows delay neither a drain nor the shutdown of an embedded deployment."""

from __future__ import annotations

import time
from contextlib import closing
from pathlib import Path

from polling import WAIT_S
from raytx import connect
from raytx.cli.lifecycle import _report_lines
from raytx.deploy.connection.drain import drain
from raytx.orchestrator.transaction_log.reader import LogReader, wait_until_finished
from raytx.storage.data_directory import DataDirectory


def sleepers(place: DataDirectory) -> int:
    with closing(LogReader(place.read_log())) as log:
        return sum(log.sleeper_counts().values())


def test_a_drain_leaves_sleepers_asleep(tmp_path: Path) -> None:
    app = "system.deploy.check.hostel_flow:app"
    place = DataDirectory(tmp_path / "data")
    with connect(place.path, app=app, in_process=True) as client:
        client.submit("stay", {"guest": "waits"})
        assert client.submit("stay", {"guest": "ends"}).outcome(WAIT_S).committed
        end_s = time.monotonic() + WAIT_S
        while not sleepers(place):
            assert time.monotonic() < end_s
            # Poll, because no event signals a change to the log file.
            time.sleep(0.02)
        report = drain(client.deployment, 30.0)
        assert (report.complete, report.left, report.parked, report.sleeping) == (True, [], [], 1)
        assert _report_lines(report)[-1].startswith("sleeping flows: 1;")
        # An embedded deployment waits for this before it stops
        assert wait_until_finished(place, 0)
    assert place.running() is None
    assert sleepers(place) == 1
