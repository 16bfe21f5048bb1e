"""Injects failures that random schedules rarely produce, and verifies that they occurred."""

from __future__ import annotations

from collections.abc import Callable
from unittest.mock import patch

import msgspec
import pytest

from raytx.testing import given
from raytx.testing.simulation.clusters.cluster import SimulatedCluster
from raytx.testing.simulation.fault_options import Options
from raytx.testing.simulation.processes.process import NetworkMessage, SimulatedCall
from raytx.testing.simulation.schedule import BOOT_MS, settle
from raytx.testing.simulation.seeded_random import SeededRandom
from raytx.testing.simulation.simulator import run_opening
from raytx.wire.ids import epoch_of, partition_of_key
from raytx.wire.log_messages import TakeRequest
from raytx.wire.messages import CommandBundle, Inquiry, OutcomeStatus
from raytx.wire.records import RECORD_SCHEMA, encode
from raytx.wire.runs import of_reload
from simulation.engine.failure_catalogue import ROWS
from simulation.engine.operations.supervisor import SimulatedSupervisor
from simulation.trips import PLACES, app

TRIP = {"name": "north", "people": 2}
Occurred = Callable[..., None]


def running(*, shards: int = 1) -> SimulatedCluster:
    """A cluster in which every process is serving."""
    cluster = SimulatedCluster(
        run_opening(app), Options(shards=shards, in_doubt_after_ms=2_000), SeededRandom(1)
    )
    cluster.start_all()
    cluster.run_until(BOOT_MS)
    return cluster


def submit(cluster: SimulatedCluster, key: str) -> None:
    payload = app.flow_named("book_trip").encode_input(TRIP)
    cluster.run_as(cluster.client, lambda: cluster.client.submit("book_trip", key, payload, 0))


def marked(cluster: SimulatedCluster) -> set[str]:
    return {ROWS[number].name for number in cluster.coverage.marks.counts}


def only_transaction(cluster: SimulatedCluster) -> str:
    (found,) = (
        txn
        for txn, entry in cluster.roles["log"].contents.transactions.items()
        if not entry.ended_ms
    )
    return found


def test_processes_that_resume_after_a_long_pause_cannot_harm_their_successors(
    occurred: Occurred,
) -> None:
    cluster = running()
    submit(cluster, "k")
    # Prepares are in flight, and no transaction is decided yet.
    cluster.run_until(cluster.now_ms + 8)
    stopped = [process for process in cluster.processes.values() if process.role != "client"]
    for process in stopped:
        cluster.freeze(process)
    cluster.run_until(cluster.now_ms + 120_000)
    for process in stopped:
        cluster.start(process.role)
    cluster.run_until(cluster.now_ms + 500)
    for process in stopped:
        cluster.thaw(process)
    settle(cluster)
    # The old shard, log and services were all rejected and have exited.
    assert {"zombie_shard", "superseded_store"} <= marked(cluster)
    (told,) = cluster.answers
    assert told.outcome.status is OutcomeStatus.ABORTED
    occurred("long_pause")
    # An idle zombie exits when it receives its next request.
    for number in range(5):
        submit(cluster, f"k{number}")
        settle(cluster)
    assert not any(process.alive for process in stopped if process.role in ("log", "shard-0"))


def test_an_unsynced_decision_survives_a_power_loss_after_the_log_is_reopened(
    occurred: Occurred,
) -> None:
    ended = (
        given(app)
        .submitted("book_trip", TRIP)
        .crash("log", "between write and sync", nth=2)
        .crash("log", "before the write", nth=4, power=True)
        .expect("COMMITTED", tell="DONE")
    )
    assert "power_loss_after_reopening" in marked(ended._cluster)
    occurred("power_loss_after_reopening")


def test_a_shard_that_does_not_own_the_partition_tells_the_caller_to_retry(
    occurred: Occurred,
) -> None:
    cluster = running(shards=2)
    key = next(f"k{n}" for n in range(9) if partition_of_key(f"k{n}") % 2)
    # Simulate a caller that does not know about the second shard yet.
    client = cluster.client
    client.loop.run(client.connection.move, 1, 100)
    submit(cluster, key)
    cluster.run_until(cluster.now_ms + 50)
    assert not cluster.answers
    assert "wrong_shard" in marked(cluster)
    client.loop.run(client.connection.move, 2, 100)
    settle(cluster)
    assert [told.outcome.status for told in cluster.answers] == [OutcomeStatus.COMMITTED]
    occurred("wrong_shard")


def test_retaking_partitions_does_not_reload_the_shards_own_transactions(
    occurred: Occurred,
) -> None:
    cluster = running()
    submit(cluster, "k")
    cluster.run_until(cluster.now_ms + 6)
    shard = cluster.roles["shard-0"]
    log = cluster.roles["log"]
    transaction = only_transaction(cluster)
    take = encode(
        TakeRequest(
            RECORD_SCHEMA,
            shard=0,
            incarnation=shard.name,
            partitions=[*shard.partitions],
            pid=1,
            deployment_run=shard.cluster.run,
        )
    )
    shard.loop.run(shard.loop.create_task, shard.call("log", "take", take))
    settle(cluster)
    assert "partitions_retaken" in marked(cluster)
    assert log.owner(partition_of_key("k")).epoch == epoch_of(transaction)
    assert log.contents.transactions[transaction].recoveries == 0
    assert [told.outcome.status for told in cluster.answers] == [OutcomeStatus.COMMITTED]
    occurred("partitions_retaken")


def test_a_superseded_shard_does_not_answer_inquiries_from_a_newer_epoch(
    occurred: Occurred,
) -> None:
    cluster = running()
    zombie = cluster.roles["shard-0"]
    cluster.start("shard-0")
    cluster.run_until(cluster.now_ms + 10)
    submit(cluster, "k")
    cluster.run_until(cluster.now_ms + 6)
    transaction = only_transaction(cluster)
    inquiry = msgspec.msgpack.encode([Inquiry(transaction, "flight", epoch_of(transaction))])
    flights = cluster.roles["flights"]
    call = SimulatedCall(flights, "shard-0", "inquire", flights.loop.create_future())
    cluster.send(NetworkMessage(flights, "shard-0", "inquire", call, inquiry))
    with patch.object(SeededRandom, "hits", lambda _, kind, __: kind == "to zombie"):
        cluster.run_until(cluster.now_ms + 2)
    assert msgspec.msgpack.decode(call.answer.result(), type=CommandBundle).commands == []
    settle(cluster)
    assert {"inquiry_above_epoch", "zombie_shard"} <= marked(cluster)
    assert not zombie.alive
    assert [told.outcome.status for told in cluster.answers] == [OutcomeStatus.COMMITTED]
    occurred("inquiry_above_epoch", "zombie_shard")


def test_many_trips_compete_for_the_same_seats(occurred: Occurred) -> None:
    scenario = given(app, shards=2)
    for number in range(30):
        scenario = scenario.submitted(
            "book_trip", {"name": f"trip-{number}", "people": 2}, key=f"k{number}"
        )
    ended = scenario.run()
    told = [ended._outcomes[f"k{number}"] for number in range(30)]
    assert [outcome.status for outcome in told].count(OutcomeStatus.COMMITTED) == PLACES // 2
    assert {outcome.code for outcome in told if outcome.status is OutcomeStatus.ABORTED} == {"FULL"}
    assert ended.totals("flights") == {"taken": PLACES}
    occurred("hot_key")


def test_no_failure_is_counted_without_faults() -> None:
    cluster = given(app).submitted("book_trip", TRIP).expect("COMMITTED")._cluster
    assert marked(cluster) == set()


@pytest.mark.parametrize(
    ("role", "when", "what", "rows"),
    [
        ("log", "between write and sync", "", {"log_crash_with_open_appends"}),
        (
            "shard-0",
            "before sending",
            "outcomes",
            {"shard_crash_before_outcome", "shard_crash_before_ended"},
        ),
        ("shard-0", "before sending", "append", {"shard_crash_before_begun"}),
        ("shard-0", "before sending", "commands", {"shard_crash_after_begun"}),
        ("flights", "before the write", "", {"service_crash_before_commit"}),
        ("flights", "between write and sync", "", {"service_crash_before_row"}),
        ("flights", "after the sync", "", {"service_crash_before_reply", "service_rebuilt"}),
    ],
)
def test_a_crash_is_counted_under_the_matching_catalogue_entries(
    role: str, when: str, what: str, rows: set[str]
) -> None:
    cluster = (
        given(app)
        .submitted("book_trip", TRIP)
        .crash(role, when, what=what)
        .expect("COMMITTED")
        ._cluster
    )
    assert rows <= marked(cluster)
    deaths = {
        "shard_crash_before_begun",
        "shard_crash_after_begun",
        "shard_crash_during_prepares",
        "shard_crash_before_decision",
        "log_crash_before_sync",
        "shard_crash_before_outcome",
        "shard_crash_while_finishing",
        "shard_crash_before_ended",
        "service_crash_before_commit",
        "service_crash_before_reply",
        "service_crash_before_row",
        "log_crash_with_open_appends",
    }
    assert marked(cluster) & deaths == rows & deaths


@pytest.mark.parametrize(
    ("fault", "method", "rows"),
    [
        ("lose", "commands", {"request_lost"}),
        ("lose", "replies", {"reply_lost"}),
        ("late", "commands", {"very_late_message"}),
        ("double", "commands", {"repeated_prepare"}),
    ],
)
def test_a_message_fault_is_counted_under_the_matching_catalogue_entries(
    fault: str, method: str, rows: set[str]
) -> None:
    cluster = (
        given(app).submitted("book_trip", TRIP).message(fault, method).expect("COMMITTED")._cluster
    )
    assert rows <= marked(cluster)
    assert marked(cluster) & {"request_lost", "reply_lost", "very_late_message"} == rows - {
        "repeated_prepare"
    }


def test_an_idle_shard_notices_that_a_dead_predecessor_has_taken_its_partitions() -> None:
    cluster = running()
    idle = cluster.roles.pop("shard-0")
    # A predecessor that was slow to start takes the partitions last, and begins a transaction.
    cluster.start("shard-0")
    submit(cluster, "left open")
    while not cluster.log.contents.held():
        cluster.run_until(cluster.now_ms + 1)
    slow = cluster.roles["shard-0"]
    cluster.roles["shard-0"] = idle
    cluster.crash(slow)
    cluster.crash(cluster.client)
    settle(cluster)
    assert not idle.alive


def test_the_end_of_a_later_handover_releases_no_append_of_a_replaced_run() -> None:
    cluster = running()
    supervisor = SimulatedSupervisor(cluster)
    last_record = cluster.log.contents.last_record
    supervisor.ask([cluster.log], 1, "freeze", 10_000)
    submit(cluster, "unchecked")
    supervisor.sleep(0.2)
    assert cluster.roles["shard-0"].appending
    # The record names a new run, but none of its shards has told the log yet.
    cluster.run = of_reload(cluster.run, "new")
    supervisor.ask([cluster.log], 1, "freeze", 0)
    supervisor.sleep(0.2)
    assert cluster.log.contents.last_record == last_record


def test_one_of_two_processes_that_take_a_shard_in_parts_gives_up(monkeypatch) -> None:
    monkeypatch.setattr("raytx.orchestrator.transaction_log.store.TAKE_BYTES_MAX", 1)
    cluster = running()
    for key in "abcd":
        submit(cluster, key)
    while len(cluster.log.contents.held()) < 4:
        cluster.run_until(cluster.now_ms + 1)
    cluster.crash(cluster.roles["shard-0"])
    cluster.start("shard-0")
    cluster.start("shard-0")
    cluster.run_until(cluster.now_ms + 1_000)
    assert cluster.is_serving("shard-0")
    assert not cluster.zombies
    settle(cluster)


def test_a_shard_that_asks_itself_gets_an_answer_and_not_its_own_request() -> None:
    async def ask() -> None:
        answers.append(await shard.call("shard-0", "inquire", msgspec.msgpack.encode([])))

    cluster = running()
    answers = []
    shard = cluster.roles["shard-0"]
    shard.loop.run(shard.loop.create_task, ask())
    cluster.run_until(cluster.now_ms + 100)
    assert msgspec.msgpack.decode(answers[0], type=CommandBundle).commands == []
