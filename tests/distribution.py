"""Spreads a full test run over processes, so that waiting and CPU-bound tests overlap.

A run of selected files or tests uses a single process.
"""

from __future__ import annotations

import itertools
from pathlib import Path

import pytest

# Every process collects all tests, so the quick tier gets only one for each of two cores. A whole
# run gets more, because many of its tests wait for disks and timers.
QUICK_PROCESSES, PROCESSES = 2, 4
WAITING = frozenset({"integration", "release"})
# The longest files start first, so that no core is idle at the end.
LONGEST = (
    "test_cluster",
    "test_up_down",
    "test_reload",
    "test_kills",
    "test_chaos",
    "test_load",
    "test_restore_anywhere",
)
# The last test on a Ray cluster starts once this share of the other tests has started.
WAITING_SHARE = 0.6


def pytest_xdist_auto_num_workers(config: pytest.Config) -> int:
    """Return the number of processes; 0 runs the tests in this one."""
    paths = [Path(one).resolve() for one in config.args]
    if paths == [(config.rootpath / one).resolve() for one in config.getini("testpaths")]:
        return QUICK_PROCESSES
    return PROCESSES if paths == [Path(__file__).resolve().parent] else 0


def pytest_itemcollected(item: pytest.Item) -> None:
    """The gate runs every release test."""
    if item.path.is_relative_to(Path(__file__).with_name("release")):
        item.add_marker("gate")


def pytest_collection_modifyitems(items: list[pytest.Item]) -> None:
    """Put the slow tests last, because they leave their process connected to a Ray head."""
    slow = [item for item in items if is_slow(item)]
    items[:] = [*grouped([item for item in items if not is_slow(item)]), *grouped(slow)]


def is_slow(item: pytest.Item) -> bool:
    return item.get_closest_marker("slow") is not None


def grouped(items: list[pytest.Item]) -> list[pytest.Item]:
    """Assign each test to a single-process group, and interleave waiting groups with the rest."""
    groups: dict[str, list[pytest.Item]] = {}
    for item in items:
        groups.setdefault(group_of(item), []).append(item)
    for name, members in groups.items():
        for item in members:
            item.add_marker(pytest.mark.xdist_group(f"{name} slow" if is_slow(item) else name))
    waiting = sorted((one for one in groups.values() if waits(one[0])), key=place)
    computing = [members for members in groups.values() if not waits(members[0])]
    return list(itertools.chain.from_iterable(mixed(waiting, computing)))


def place(members: list[pytest.Item]) -> int:
    """Return a group's rank among the groups that use Ray; the longest come first."""
    name = members[0].path.stem
    return LONGEST.index(name) if name in LONGEST else len(LONGEST)


def group_of(item: pytest.Item) -> str:
    """Group tests by file, to share fixtures; a long test that shares none is its own group."""
    file, _, _ = item.nodeid.partition("::")
    shares = "shop" in item.fixturenames or any(
        fixture.scope == "module"
        for fixtures in item._fixtureinfo.name2fixturedefs.values()
        for fixture in fixtures
    )
    return item.nodeid if (waits(item) or is_slow(item)) and not shares else file


def waits(item: pytest.Item) -> bool:
    """Whether the test runs on a real Ray cluster."""
    return not WAITING.isdisjoint(item.path.parts)


def mixed(
    waiting: list[list[pytest.Item]], computing: list[list[pytest.Item]]
) -> list[list[pytest.Item]]:
    """Merge two lists in order, spreading the first evenly over the start of the second."""
    placed = [
        (share * number / len(some), members)
        for share, some in ((WAITING_SHARE, waiting), (1.0, computing))
        for number, members in enumerate(some)
    ]
    return [members for _, members in sorted(placed, key=lambda one: one[0])]
