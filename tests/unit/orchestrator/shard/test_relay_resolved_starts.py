"""An operator resolves a parked `tx.start` while a retry is on its way to another shard."""

from collections.abc import Iterator
from contextlib import contextmanager
from datetime import timedelta
from itertools import count

import pytest

from raytx import Tx
from raytx.errors import invalid_input
from raytx.orchestrator.core.load import admission
from raytx.wire.ids import partition_of_key
from raytx.wire.messages import ActKind
from simulation.club import Entry, booking
from simulation.club_cluster import Driven, driven
from simulation.starting_apps import ADA, app_of

PARENT, CHILD = (
    next(key for key in map(str, count()) if partition_of_key(key) % 2 == shard) for shard in (0, 1)
)


async def start_two(tx: Tx, _: Entry) -> None:
    # A flow that has slept does not hold back the retention of other keys.
    await tx.sleep(timedelta(milliseconds=1))
    tx.start(booking, ADA, key=CHILD)
    tx.start("rsvp", ADA, key="held up")


def refusing_bookings(check):
    def checked(versions, request):
        if request.flow == "booking":
            raise invalid_input("this release refuses the booking")
        return check(versions, request)

    return checked


@contextmanager
def parked_start() -> Iterator[Driven]:
    """The first start is parked and being retried, and the second keeps the parent open."""
    with driven(app_of(start_two), retention_ms=1_000) as cluster:
        cluster.pause("rsvp")
        cluster.submit("parent", ADA, PARENT)
        with pytest.MonkeyPatch.context() as patch:
            patch.setattr(admission, "check", refusing_bookings(admission.check))
            cluster.run_for(300)
        assert [one.code for one in cluster.stored(PARENT).parked] == ["E_INVALID_INPUT"]
        cluster.freeze(cluster.roles["shard-1"])
        act(cluster, ActKind.RETRY)
        yield cluster


def act(cluster: Driven, kind: ActKind, step: str = "") -> None:
    parent = cluster.stored(PARENT).begun.transaction
    cluster.run_as(cluster.client, cluster.client.act, kind, parent, step, "operator", "")
    cluster.run_for(50)


@contextmanager
def slow_log(cluster: Driven, shard: str) -> Iterator[None]:
    """Delay the log's replies to one shard."""

    def transmit(message) -> None:
        is_slow = (message.source.role, message.target_role) == ("log", shard)
        cluster._network.deliver_after(300 if is_slow else 1, message)

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(cluster, "_transmit", transmit)
        yield


def children(cluster: Driven) -> list[str]:
    return [one.key for one in cluster.begun("booking") if one.origin is not None]


@pytest.mark.parametrize("restarts", [False, True])
def test_a_start_stays_resolved_if_its_retry_is_answered_first(restarts: bool) -> None:
    with parked_start() as cluster:
        with slow_log(cluster, "shard-0"):
            act(cluster, ActKind.RESOLVE, "start")
            cluster.thaw(cluster.roles["shard-1"])
            cluster.run_for(100)
        cluster.run_for(4_000)
        assert cluster.stored(CHILD) is None
        if restarts:
            cluster.restart()
        cluster.pause("rsvp", ActKind.RESUME)
        cluster.check()
        assert children(cluster) == []


def test_a_start_cannot_be_resolved_once_its_retry_has_stored_the_child() -> None:
    with parked_start() as cluster:
        cluster.run_for(4_000)
        with slow_log(cluster, "shard-1"):
            cluster.thaw(cluster.roles["shard-1"])
            cluster.run_for(50)
            assert children(cluster) == [CHILD]
            act(cluster, ActKind.RESOLVE, "start")
        assert cluster.stored(PARENT).resolved == []
        cluster.pause("rsvp", ActKind.RESUME)
        cluster.check()
        assert children(cluster) == [CHILD]
