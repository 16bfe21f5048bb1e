"""Runs the real stores in a process that the kernel kills or whose system calls fail.

`tests/chaos/strace_points.py` tries many more injection points.
"""

from __future__ import annotations

import pytest

from chaos.strace_points import Point, Sweep, missing

REASON = missing()


@pytest.fixture(scope="module")
def sweep(tmp_path_factory: pytest.TempPathFactory) -> Sweep:
    return Sweep(tmp_path_factory.mktemp("strace"), 1)


@pytest.mark.skipif(bool(REASON), reason=REASON)
@pytest.mark.parametrize(
    "point",
    [
        Point("log", "signal=KILL", "pwrite64", 40),
        Point("service", "signal=KILL", "pwrite64", 25),
        Point("log", "signal=KILL", "fdatasync", 5),
        Point("service", "signal=KILL", "fdatasync", 6),
        Point("log", "error=EIO", "fdatasync", 4),
        Point("service", "error=ENOSPC", "pwrite64", 20),
        Point("log", "error=EDQUOT", "pwrite64", 30),
        Point("service", "error=EDQUOT", "pwrite64", 20),
    ],
    ids=lambda point: f"{point.kind} {point.fault} {point.call} {point.number}",
)
def test_a_real_process_killed_at_any_write_loses_nothing(sweep: Sweep, point: Point) -> None:
    if point.call == "fdatasync" and not sweep.calls[point.kind]["fdatasync"]:
        # Some builds of SQLite use only `fsync`.
        point = point._replace(call="fsync")
    before = sum(sweep.faults.values())
    sweep.run(point)
    assert sum(sweep.faults.values()) == before + 1
