"""A shard's behaviour after its epoch is rejected as stale."""

from __future__ import annotations

import pytest

from raytx.orchestrator.core.recovery.fencing import Ownership, ownership_of


@pytest.mark.parametrize(
    ("owner", "expected"),
    [
        ((0, 4, "me"), Ownership.CURRENT),
        ((1, 5, "other"), Ownership.MOVED),
        ((0, 5, "successor"), Ownership.STALE),
        ((0, 3, "dead predecessor"), Ownership.STALE),
        # A predecessor's delayed request took the partition between two takeovers by this process.
        ((0, 6, "me"), Ownership.STALE),
        # After a failover, the partition has no owner. If the shard dropped it, it would never be
        # taken again.
        ((-1, 0, ""), Ownership.STALE),
    ],
)
def test_the_log_determines_partition_ownership(
    owner: tuple[int, int, str], expected: Ownership
) -> None:
    assert ownership_of(owner, shard=0, incarnation="me", epoch=4) is expected


@pytest.mark.parametrize("owner", [(0, 3, "predecessor"), (1, 4, "other"), (-1, 0, "")])
def test_a_partition_that_a_shard_never_took_does_not_make_it_stale(
    owner: tuple[int, int, str],
) -> None:
    # After shards are added, the log names the previous owner until the new shard has started.
    assert ownership_of(owner, shard=0, incarnation="me", epoch=0) is Ownership.MOVED
