"""The next permit in a line waits in the server for the previous COMMIT, and then sees its rows."""

from concurrent.futures import ThreadPoolExecutor
from contextlib import closing

import pytest

from databases.busy_shop import SCHEMA, Store
from databases.dialects import new_database, sql
from polling import WAIT_S, until
from raytx.actors.runtime.databases.lanes.lane import DatabaseLane, Shared
from raytx.actors.runtime.databases.protocol import jobs
from raytx.values.codec import encode_plain
from raytx.wire.ids import make_id
from raytx.wire.messages import Command, Kind

pytestmark = pytest.mark.gate_on_postgres

FIRST, SECOND = (make_id(number, 0, 0, 0) for number in (1, 2))


def take(transaction, sku):
    request = encode_plain({"sku": sku})
    return jobs.Run(Command(transaction, "take", Kind.PREPARE, 1, 1, "take", request, execution=1))


@pytest.fixture
def permits(server):
    """The first lane has had its permit, and has taken the product 0."""
    store = Store(new_database(server, SCHEMA))
    store.lock_timeout_ms = WAIT_S * 1_000
    shared = Shared(store, "abc", store.bound)
    with closing(DatabaseLane(shared)) as first, closing(DatabaseLane(shared)) as second:
        first.do(jobs.Survey())
        first.do(jobs.Begin(1, FIRST, permit=jobs.LinePermit(follows=())))
        assert isinstance(first.do(take(FIRST, 0)), jobs.Answer)
        yield store, first, second


def test_the_next_permit_takes_its_snapshot_after_the_commit(permits):
    store, first, second = permits
    with ThreadPoolExecutor() as threads:
        begun = threads.submit(
            second.do, jobs.Begin(2, SECOND, permit=jobs.LinePermit(follows=(1,)))
        )
        until(lambda: sql(store.url, "SELECT count(*) FROM pg_locks WHERE NOT granted"))
        receipt = jobs.Receipt(FIRST, FIRST, execution=1, number=7, steps=b"\x80")
        assert not first.do(jobs.Seal(receipt, None, commits=True))
    assert begun.result() == jobs.BeginResult(receipt=None, top=7)
    assert isinstance(second.do(take(SECOND, 0)), jobs.Answer)


def test_the_next_permit_begins_anyway_if_the_commit_hangs(permits):
    store, _, second = permits
    store.lock_timeout_ms = 100
    begun = second.do(jobs.Begin(2, SECOND, permit=jobs.LinePermit(follows=(1,))))
    assert begun == jobs.BeginResult(receipt=None, top=0)
    assert isinstance(second.do(take(SECOND, 1)), jobs.Answer)
