"""The service actor without Ray: wounds, inquiries about locks, snapshots, and sleeping flows."""

# ruff: noqa: F811 - the tests take imported fixtures

from __future__ import annotations

import asyncio

import pytest
from msgspec.structs import replace

from polling import async_until
from raytx.actors.runtime import participant_actor as actor_module
from raytx.actors.runtime.inquiries import inquirer
from raytx.actors.runtime.queries import query_server, views
from raytx.definitions.definition import decode_plain
from raytx.errors import ErrorCode
from raytx.storage.tables import StoreError, SupersededError
from raytx.wire.messages import Committing, Inquiry, Position
from unit.actors.runtime.isolation_rig import start  # noqa: F401 - a fixture
from unit.actors.scripted_services import (
    NOW_MS,
    Script,
    Seen,
    Stack,
    Vault,
    commit,
    prepare,
    rollback,
    txn,
)


@pytest.fixture
def events(monkeypatch):
    found = []
    monkeypatch.setattr(actor_module, "log_event", lambda name, **_: found.append(name))
    return found


def hold(number: int, name: str, step: str = "s"):
    return prepare(number, name, step=step, execution=0)


async def test_a_wound_is_repeated_until_the_holder_releases_its_lock(start, events) -> None:
    rig = await start(Vault())
    await rig.send(prepare(2, "put a 2"))
    assert await rig.send(prepare(1, "get a")) == [(1, "waits", "a", 2)]
    await async_until(lambda: len(rig.routine) >= 2)
    assert {(one.transaction, one.execution, one.wound) for one in rig.routine} == {
        (txn(2), 1, True)
    }
    wait = {"transaction": txn(1), "step": "s", "key": "a", "holder": txn(2), "since_ms": NOW_MS}
    assert (await rig.status())["lock_waits"] == [wait]
    assert [await rig.metric(name) for name in ("lock_holders", "lock_waiters")] == [1, 1]
    rig.decisions[txn(2)] = rollback(2, execution=1)
    await async_until(lambda: not rig.actor._runner.locks.waiting)
    assert await rig.send() == [(1, "yes", None)]
    assert (await rig.status())["lock_waits"] == []
    assert rig.overdue == []
    assert events == ["serving"]


@pytest.mark.parametrize("restarts", [False, True])
async def test_an_inquiry_removes_an_orphaned_lock_row_that_nobody_waits_for(
    start, restarts
) -> None:
    rig = await start(Vault(), in_doubt_after_ms=100)
    await rig.send(prepare(1, "put a 1", execution=2))
    # Neither a rollback of an earlier execution nor an "asleep" reply stops the service from
    # tracking a lock row.
    assert await rig.send(rollback(1, execution=1)) == [(1, "ack")]
    rig.sleeping.add(txn(1))
    if restarts:
        await rig.start(in_doubt_after_ms=100)
    await async_until(lambda: rig.overdue)
    assert rig.overdue[0] == Inquiry(txn(1), "s", epoch=1, execution=2, wound=False, key="a")
    rig.decisions[txn(1)] = rollback(1)
    await async_until(lambda: not rig.actor._in_doubt)
    assert list(rig.service.local_reader(rig.journal).locks()) == []


async def test_a_lock_row_that_reappears_during_an_inquiry_stays_tracked(
    start, monkeypatch
) -> None:
    rig = await start(Vault(), in_doubt_after_ms=100)
    result = rig.actor._writer.result
    returned = asyncio.Event()

    async def overtaken(work):
        found = await result(work)
        if found == {} and not returned.is_set():
            await rig.send(prepare(1, "put a 1", execution=2))
            returned.set()
        return found

    monkeypatch.setattr(rig.actor._writer, "result", overtaken)
    await rig.send(prepare(1, "put a 1"))
    await rig.send(rollback(1, "other", execution=1))
    await returned.wait()
    assert (txn(1), "s") in rig.actor._in_doubt


async def test_a_service_that_changed_its_kind_refuses_to_serve_while_steps_are_open(start) -> None:
    rig = await start(Vault())
    await rig.send(prepare(1, "put a 1"))
    rig.service = Stack()
    status = await (await rig.start()).status()
    assert status["state"] == "refused"
    assert "deploy the service as a SerializableService again" in status["detail"]
    rig.service = Vault()
    assert await (await rig.start()).send(commit(1)) == [(1, "ack")]


async def test_a_view_commits_the_decided_steps_and_rolls_back_the_others(start) -> None:
    rig = await start(Stack())
    await rig.send(hold(1, "a"), hold(2, "b"), hold(2, "abandoned", "t"), hold(3, "undecided"))
    decided = [Committing(txn(2), commits=["s"]), Committing(txn(1))]
    assert await rig.read(0, "get held", "get done", committing=decided) == [[], ["a", "b"]]
    assert await rig.read(0, "scan", "len") == [{"held": []}, 1]
    assert await rig.read(0, "need done") == "MISSING"
    assert await rig.read(0, "put a 1") == ErrorCode.SERVICE_ERROR
    plain = await rig.reply(None, "scan")
    assert decode_plain(plain.answer)["values"] == [{"held": ["a", "b", "abandoned", "undecided"]}]


async def test_a_view_applies_only_the_lock_rows_of_the_decided_execution(start) -> None:
    rig = await start(Vault())
    await rig.send(prepare(1, "put old 1", step="old"), prepare(2, "put undecided 1"))
    await rig.send(prepare(1, "put a 1", step="z", execution=2))
    await rig.send(prepare(1, "add a 1", execution=2, position=1))
    decided = [Committing(txn(1), 2)]
    assert await rig.read(0, "scan", committing=decided) == [{"a": 2}]
    await rig.send(commit(1, execution=2), commit(2), stamp=1)
    assert await rig.read(0, "scan", committing=decided) == [{"a": 2}]
    assert await rig.read(0, "scan", "len") == [{}, 0]
    assert await rig.read(1, "scan") == [{"a": 2, "undecided": 1}]


async def test_a_service_ahead_of_the_snapshot_undoes_its_later_commits(start) -> None:
    rig = await start(Stack(), in_doubt_after_ms=100)
    await rig.read(0)
    await rig.send(hold(1, "a"), hold(2, "b"), stamp=1)
    await rig.send(commit(1, execution=0), hold(3, "c"), stamp=2)
    # Commit with a lower stamp from another shard, and then through the reply to an inquiry.
    await rig.send(hold(4, "d"), stamp=1)
    rig.decisions = {txn(2): commit(2, execution=0, attempt=0)}
    rig.stamp = 3
    await async_until(lambda: txn(2) not in {key[0] for key in rig.actor._store.open_keys()})
    seen = [await rig.read(sequence, "get held", "get done") for sequence in range(4)]
    assert seen == [[None, None], [[], None], [[], ["a"]], [[], ["a", "b"]]]
    assert await rig.read(1, "get done", committing=[Committing(txn(2))]) == [["b"]]


async def test_a_position_that_the_undo_log_does_not_reach_is_refused(start) -> None:
    rig = await start(Vault())
    await rig.send(prepare(1, "put a 1"))
    await rig.send(commit(1), stamp=5)
    assert rig.actor._runner.undo is None
    rig.log = Position(5, "", [])
    assert [await rig.read(n, "get a") for n in (4, 5)] == [ErrorCode.EXPIRED, [1]]
    await rig.send(prepare(2, "put a 2"), stamp=6)
    rig.now_ms += views.UNDO_MS + 1
    await rig.send(commit(2), stamp=7)
    assert [await rig.read(n, "get a") for n in (5, 6, 7)] == [ErrorCode.EXPIRED, [1], [2]]
    rig.log = Position(7, "", [])
    await rig.start()
    assert [await rig.read(n, "get a") for n in (6, 7)] == [ErrorCode.EXPIRED, [2]]
    rig.skipped_s = views.UNDO_IDLE_S + 1
    rig.log = Position(8, "", [])
    await rig.send(prepare(3, "put a 3"), stamp=8)
    assert rig.actor._runner.undo is None
    assert [await rig.read(n, "get a") for n in (7, 8)] == [ErrorCode.EXPIRED, [2]]


@pytest.mark.parametrize(("history", "seen"), [("", [1]), ("later", ErrorCode.EXPIRED)])
async def test_commits_that_arrive_while_the_log_position_is_requested_are_accounted_for(
    start, history, seen
) -> None:
    rig = await start(Vault())
    await rig.send(prepare(1, "put a 1"))

    async def overtaken():
        await rig.send(commit(1), stamp=1, history=history)
        return Position(0, "", [])

    rig.position = overtaken
    assert [await rig.read(n, "get a") for n in (0, 1)] == [ErrorCode.EXPIRED, seen]


async def test_a_failover_invalidates_snapshot_positions(start) -> None:
    rig = await start(Vault())
    rig.log = Position(9, "old", [])
    assert await rig.read(9, "get a", history="old") == [None]
    rig.log = Position(4, "new", [])
    await rig.send(prepare(1, "put a 1"), stamp=3, history="new")
    await rig.send(commit(1), stamp=4, history="new")
    for _ in range(2):
        assert await rig.read(9, "get a", history="old") == ErrorCode.EXPIRED
        assert await rig.read(4, "get a", history="new") == [1]
    rig.log = None
    assert await rig.read(4, "get a", history="newer") == ErrorCode.NOT_READY


async def test_a_view_that_cannot_be_built_says_why(start, monkeypatch) -> None:
    class Calling(Stack):
        async def ask_run(self, request: Script) -> int: ...

        def prepare_run(self, state, request: Script, answer: int) -> Seen: ...

    refused = await (await start(Calling())).reply(Position(0, "", []))
    assert refused.code == ErrorCode.INVALID_INPUT
    assert "cannot be part of a snapshot: its operation 'run' makes external" in refused.message
    rig = await start(Stack())
    await rig.send(hold(1, "a"), hold(2, "broken"))
    failed = await rig.reply(Position(0, "", []))
    assert f"rollback_run failed on the open step 's' of {txn(2)}" in failed.message
    assert failed.code == ErrorCode.SERVICE_ERROR
    assert "it cannot be undone" in failed.message
    monkeypatch.setattr(views, "HOLDS_MAX", 1)
    assert await rig.read(0) == ErrorCode.OVERLOADED


@pytest.mark.usefixtures("prompt_interruptions")
async def test_a_slow_view_is_not_blamed_on_the_query(start, monkeypatch) -> None:
    class Endless(Stack):
        def rollback_run(self, state, request: Script, result: Seen) -> None:
            while True:
                state.get("held")

    monkeypatch.setattr(query_server, "QUERY_S_MAX", 0.2)
    rig = await start(Endless())
    await rig.send(hold(1, "a"))
    reply = await rig.reply(Position(0, "", []))
    assert reply.code == ErrorCode.OVERLOADED
    assert "took too long to commit or roll back its 1 open steps" in reply.message


@pytest.mark.parametrize("error", [StoreError, SupersededError])
@pytest.mark.parametrize("position", [None, Position(0, "", [])])
async def test_a_failed_store_read_is_not_blamed_on_the_app(start, error, position) -> None:
    def fail(_key):
        raise error("the connection is lost")

    rig = await start(Stack())
    await rig.send(hold(1, "a"))
    rig.actor._store.value_for_query = fail
    reply = await rig.reply(position, "get held")
    assert reply.code == ErrorCode.NOT_READY
    assert "the connection is lost" in reply.message


async def test_a_sleepers_hold_is_no_longer_tracked_and_causes_no_warning(start, events) -> None:
    rig = await start(Stack(), in_doubt_after_ms=100)
    rig.sleeping.add(txn(1))
    await rig.send(hold(1, "a"))
    await async_until(lambda: not rig.actor._in_doubt and not rig.actor._store._prepared)
    assert await rig.metric("held") == 1
    assert await rig.metric("in_doubt") == 0
    assert events == ["serving"]
    assert len(rig.overdue) == 1
    assert len(rig.actor._runner._prepared) == 0
    assert await rig.send(commit(1, execution=0)) == [(1, "ack")]
    assert await rig.read(0, "get done") == [["a"]]
    assert await rig.metric("held") == 0


async def test_open_steps_are_read_in_pages_and_none_is_missed(start, monkeypatch) -> None:
    limits = {"RECOVERED_MAX": 2, "INQUIRIES_MAX": 3, "OVERDUE_MAX": 3}
    for name, value in (limits | {"SWEEP_PAUSE_S": 0, "SWEEP_AGAIN_S": 0.01}).items():
        monkeypatch.setattr(inquirer, name, value)
    rig = await start(Stack())
    await rig.send(*(hold(number, str(number)) for number in range(30)))
    await rig.start(in_doubt_after_ms=100)
    assert len(rig.actor._in_doubt) == 2
    # The shards give no answers during the first pass. After that, all flows but one are asleep.
    await async_until(lambda: txn(29) in {inquiry.transaction for inquiry in rig.routine})
    assert len(rig.actor._in_doubt) == 5
    rig.sleeping = {txn(number) for number in range(30) if number != 20}
    rig.decisions = {txn(20): replace(rollback(20), attempt=0, execution=0)}
    await async_until(lambda: len(rig.actor._store.open_keys()) == 29 and not rig.actor._in_doubt)
    assert (txn(20), "s") not in rig.actor._store.open_keys()
    assert await rig.metric("held") == 29
