"""Each case runs on one shard or on two. In the long form, it runs on both."""

from collections.abc import Iterator
from zlib import crc32

import pytest

from samples import sample
from simulation.held_shop import HeldShop, held_shop


@pytest.fixture(params=sample(["either"], long=[1, 2]))
def shards(request: pytest.FixtureRequest) -> int:
    if request.param == "either":
        return 1 + crc32(request.node.name.encode()) % 2
    return int(request.param)


@pytest.fixture
def shop(shards: int) -> Iterator[HeldShop]:
    with held_shop(shards) as cluster:
        yield cluster
