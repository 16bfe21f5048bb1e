"""The log tells shards which transactions began before the database may have lost commits."""

from __future__ import annotations

import time
import uuid
from contextlib import suppress

import pytest
from msgspec.structs import replace

from conformance.flow_log import FlowLog, event
from postgres_storage.dumps import dump
from postgres_storage.owners import NOW, PARTITION, Log, Stores
from postgres_storage.scripted_sql_service import Done, Job, Scripted
from raytx import Call
from raytx.orchestrator.transaction_log.lost_orders import listed_marks
from raytx.storage.tables import SupersededError
from raytx.wire.ids import make_id
from raytx.wire.log_messages import AppendRequest, EpochRecord, TakeRequest
from raytx.wire.messages import FlowWait
from raytx.wire.records import Begun, Staged, Woken
from unit.orchestrator.transaction_log.log_bench import DAY

pytestmark = pytest.mark.gate_on_postgres


def begin(log: Log, key: str) -> None:
    txn = make_id(NOW, PARTITION, log.epoch, 0)
    begun = Begun(
        txn,
        key,
        bytes(16),
        "order",
        version=1,
        input=b"",
        began_ms=NOW,
        deadline_ms=NOW + 1,
        duration_ms=1,
    )
    log.store.append(
        [
            AppendRequest(
                schema=1,
                shard=0,
                incarnation=log.shard,
                sequence=1,
                records=[EpochRecord(log.epoch, begun)],
            )
        ],
        NOW,
    )


def flagged(stores: Stores) -> list[str]:
    """The keys of the open transactions that a new log reports as older than a loss."""
    request = TakeRequest(
        schema=1,
        shard=0,
        incarnation=uuid.uuid4().hex,
        partitions=[PARTITION],
        pid=1,
        deployment_run="run",
    )
    taken = stores.open(Log).store.take(request, NOW)
    return [one.begun.key for one in taken.open if one.predates_loss]


@pytest.mark.parametrize(
    ("loses", "is_counted", "expected"),
    [(True, True, ["old"]), (False, False, ["old"]), (False, True, [])],
)
def test_transactions_are_flagged_only_after_a_possible_loss(
    postgres_url, loses, is_counted, expected
):
    with Stores(postgres_url) as stores:
        log = stores.open(Log)
        begin(log, "old")
        restore = dump(stores)
        if loses:
            log.store.register_store("stock", "uuid", 1)
        restore()
        if is_counted:
            with suppress(SupersededError):
                log.tables.confirm()
        assert flagged(stores) == expected

        begin(stores.open(Log), "new")
        # Simulate a restart of the server.
        stores.rows("UPDATE histories SET origin = ''")
        assert flagged(stores) == expected


@pytest.mark.parametrize(
    ("obstacle", "listed", "is_complete"),
    [("", 1, True), ("the log has restarted", 0, False), ("an older format", 0, False)],
)
def test_a_surviving_log_vouches_only_for_a_list_that_is_complete(
    postgres_url, obstacle, listed, is_complete
):
    with Stores(postgres_url) as stores:
        log = stores.open(Log)
        restore = dump(stores)
        begin(log, "lost")
        if obstacle == "the log has restarted":
            log = stores.open(Log)
        restore()
        if obstacle == "an older format":
            stores.rows("DROP TABLE raytx_lost_orders")
            stores.rows("UPDATE deployment SET schema = 14")
        with pytest.raises(SupersededError):
            log.tables.confirm()
        assert len(listed_marks(stores.place)) == listed
        assert [loss.is_listed for loss in stores.place.losses()] == [is_complete]


def test_a_wake_is_flagged_if_it_may_predate_a_loss_of_commits(postgres_url):
    with Stores(postgres_url) as stores:
        log = FlowLog(stores.place.open_log)
        stores.callback(lambda: log.store.close())  # noqa: PLW0108 - `reopen` replaces the store
        later_ms = int(time.time() * 1_000) + DAY
        waits = {
            "event before": FlowWait("ok", item="", since_ms=NOW, until_ms=later_ms),
            "event after": FlowWait("ok", item="", since_ms=NOW, until_ms=later_ms),
            "no event": FlowWait("ok", item="", since_ms=NOW, until_ms=later_ms),
            "timer before": FlowWait(event="", item="", since_ms=NOW, until_ms=NOW + 1),
            "timer after": FlowWait(event="", item="", since_ms=NOW, until_ms=later_ms),
            "wait after": FlowWait("ok", item="", since_ms=later_ms, until_ms=later_ms),
        }
        ids = {name: log.flow() for name in waits}
        log.append(
            *(
                Staged(ids[name], number=0, at_ms=NOW, answers=[], steps=[], wait=one)
                for name, one in waits.items()
            )
        )
        log.append(event(ids["event before"]))
        dump(stores)()
        log.reopen()
        log.take("first")
        log.sequence = 100
        log.append(replace(event(ids["event after"]), at_ms=later_ms))
        # The second reply is the retry of a lost reply.
        for _ in range(2):
            woken = log.append(*(Woken(txn, 0, later_ms) for txn in ids.values()))
            # Any of them may have been cancelled, but only some may have gone on.
            assert all(one.stored.predates_loss for one in woken)
            found = [
                name for name, one in zip(ids, woken, strict=True) if one.stored.retried_after_loss
            ]
            assert found == [name for name in waits if name != "timer after"]


def test_a_service_names_the_operations_that_call_other_systems():
    class WithAsyncHandler(Scripted):
        async def perform_send(self, call: Call, request: Job) -> Done:
            return Done()

    assert WithAsyncHandler().external_operations() == {"z", "send", "perform:send"}
