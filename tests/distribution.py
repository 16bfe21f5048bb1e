"""Spreads a run of all tests over processes, so that tests that wait run beside tests that compute.

A run of chosen files or tests stays in one process.
"""

from __future__ import annotations

import itertools
from pathlib import Path

import pytest

# One more than the two cores, for tests on a Ray cluster wait. Each collects all tests and starts a
# Ray head, so that more take longer.
PROCESSES = 3
WAITING = frozenset({"integration", "release"})
# The longest begin first, so that no core is idle at the end
LONGEST = ("test_cluster", "test_up_down", "test_reload", "test_kills", "test_chaos", "test_load")
# By this share of all other tests, the last one on a Ray cluster has begun
WAITING_SHARE = 0.6


def pytest_xdist_auto_num_workers(config: pytest.Config) -> int:
    """Return the number of processes; 0 runs the tests in this one."""
    everything = [Path(one) for one in config.args] == [
        Path(one) for one in config.getini("testpaths")
    ]
    return PROCESSES if everything else 0


def pytest_collection_modifyitems(items: list[pytest.Item]) -> None:
    """Name each test's group, which runs in one process, and mix groups that wait with others."""
    groups: dict[str, list[pytest.Item]] = {}
    for item in items:
        groups.setdefault(group_of(item), []).append(item)
    for name, members in groups.items():
        for item in members:
            item.add_marker(pytest.mark.xdist_group(name))
    waiting = sorted((one for one in groups.values() if waits(one[0])), key=place)
    computing = [members for members in groups.values() if not waits(members[0])]
    items[:] = itertools.chain.from_iterable(mixed(waiting, computing))


def place(members: list[pytest.Item]) -> int:
    """A group's place among those on a Ray cluster: the longest first, then all others."""
    name = members[0].path.stem
    return LONGEST.index(name) if name in LONGEST else len(LONGEST)


def group_of(item: pytest.Item) -> str:
    """A file, since its tests may share fixtures; a test that waits and shares none is alone."""
    file, _, _ = item.nodeid.partition("::")
    shares = any(
        fixture.scope == "module"
        for fixtures in item._fixtureinfo.name2fixturedefs.values()
        for fixture in fixtures
    )
    return item.nodeid if waits(item) and not shares else file


def waits(item: pytest.Item) -> bool:
    """Whether it is a test on a real Ray cluster."""
    return not WAITING.isdisjoint(item.path.parts)


def mixed(
    waiting: list[list[pytest.Item]], computing: list[list[pytest.Item]]
) -> list[list[pytest.Item]]:
    """Both lists in their order, the first spread evenly over the beginning of the second."""
    placed = [
        (share * number / len(some), members)
        for share, some in ((WAITING_SHARE, waiting), (1.0, computing))
        for number, members in enumerate(some)
    ]
    return [members for _, members in sorted(placed, key=lambda one: one[0])]
