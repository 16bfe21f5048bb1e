"""Spreads a run over processes.

Each deployment on Ray gets two cores. A run of selected files or tests uses a single process.
"""

import os
import zlib
from pathlib import Path

import pytest

from needs import needs_of

TESTS = Path(__file__).resolve().parent
# Every process collects all tests, so the quick tier gets only one for each of two cores. A whole
# run gets more, because many of its tests wait for disks and timers.
QUICK_PROCESSES = 2
PROCESSES = 4
CORES_PER_DEPLOYMENT = 2


def pytest_xdist_auto_num_workers(config: pytest.Config) -> int:
    """Return the number of processes; 0 runs the tests in this one."""
    paths = [Path(one).resolve() for one in config.args]
    if paths == [(config.rootpath / one).resolve() for one in config.getini("testpaths")]:
        return QUICK_PROCESSES
    if paths != [TESTS]:
        return 0
    return deployments_max() if config.option.markexpr.startswith("needs_ray") else PROCESSES


def pytest_collection_modifyitems(items: list[pytest.Item]) -> None:
    """Put the tests on Ray last, because they leave their process connected to a Ray head.

    The order is otherwise that of the folders, whose database servers restart whenever a process
    returns.
    """
    items.sort(key=lambda item: "ray" in needs_of(item))
    for item in items:
        item.add_marker(pytest.mark.xdist_group(group_of(item)))


def group_of(item: pytest.Item) -> str:
    """Name the tests that run in one process. Those of a file stay together to share fixtures."""
    file, _, _ = item.nodeid.partition("::")
    if "ray" in needs_of(item):
        return f"tests on Ray {zlib.crc32(file.encode()) % deployments_max()}"
    return file


def deployments_max() -> int:
    return min(max((os.process_cpu_count() or 1) // CORES_PER_DEPLOYMENT, 1), PROCESSES)
