"""The service actor without Ray: messages, `ask_x`, inquiries, registration, refused databases."""

# ruff: noqa: F811 - the tests take imported fixtures

import asyncio
import sqlite3
import threading
from contextlib import closing

import msgspec
import pytest

from polling import WAIT_S, async_until
from raytx.actors.runtime import participant_actor
from raytx.actors.runtime import service_actor as host_module
from raytx.actors.runtime.rounds.round_runner import run_round
from raytx.actors.runtime.service_actor import ServiceActor
from raytx.actors.runtime.stored_state.store_reader import StoreReader
from raytx.application.participant import LedgerRow, ParticipantSpec
from raytx.definitions.definition import encode_plain
from raytx.definitions.settings import FaultSettings, make_settings
from raytx.errors import DefiniteError
from raytx.rpc.bundling import LONG_POLL_S
from raytx.storage import data_directory
from raytx.storage import writer_thread as writer_module
from raytx.storage.data_directory import DataDirectory
from raytx.storage.engines import place_at
from raytx.storage.sqlite.tables import SqliteServiceTables
from raytx.storage.tables import StoreFullError
from raytx.wire.messages import CommandBundle, ReplyBundle, Status
from raytx.wire.records import encode
from unit.actors.runtime.actor_rig import C, OneLoop, P, Purse, R, message, purse, rig_of, txn  # noqa: F401 - a fixture


def stored_rows(rig, transaction: str) -> list[LedgerRow]:
    spec = rig.host._spec
    with closing(StoreReader(place_at(spec.data_dir).read_service(spec.name))) as reader:
        return list(reader.rows(transaction))


async def test_a_transaction_runs_and_appears_in_the_status(rig_of):
    rig = rig_of()
    vote = await rig.one(message(P))
    assert vote.status == Status.YES
    assert vote.result == encode_plain({"left": 90})
    assert (await rig.one(message(C))).status is Status.ACK
    status = await rig.status()
    assert status["role"] == "purse"
    assert status["name"] == "service-purse"
    assert status["state"] == "serving"
    assert status["restarts"] == 0
    assert status["epoch"] == 1
    assert status["detail"] == ""
    rows = stored_rows(rig, txn(1))
    assert [(row.step, row.state) for row in rows] == [("pay", "COMMITTED")]


async def test_the_status_says_whether_a_migration_is_running(rig_of, monkeypatch):
    rig = rig_of()
    await rig.one(message(P))
    await rig.host.close()
    began = threading.Event()
    may_end = threading.Event()

    def slowly(key, value):
        began.set()
        may_end.wait()
        return {key: value}

    monkeypatch.setattr(Purse, "state_migrations", [slowly])
    rig = rig_of()
    try:
        await async_until(began.is_set)
        assert (await rig.status())["is_migrating"]
    finally:
        may_end.set()
    await rig.one(message(C))
    assert not (await rig.status())["is_migrating"]


async def test_many_callers_get_their_own_replies(rig_of):
    rig = rig_of()
    numbers = range(1, 2_200)
    replies = await asyncio.gather(
        *(
            rig.exchange(message(P, number, amount=0), sender=f"shard-{number}")
            for number in numbers
        )
    )
    assert [bundle[0].transaction for bundle in replies] == [txn(number) for number in numbers]


async def test_nothing_is_served_before_the_database_is_registered_at_the_log(rig_of):
    rig = rig_of()
    rig.owner.silent = 3
    exchange = asyncio.create_task(rig.one(message(P)))
    await async_until(lambda: rig.owner.silent < 3)
    assert (await rig.status())["state"] == "recovering"
    assert not exchange.done()
    assert (await exchange).status is Status.YES
    assert len(rig.owner.registered) == 1


async def test_a_service_keeps_refusing_to_serve_if_the_log_rejects_its_store(rig_of):
    rig = rig_of()
    rig.owner.refusal = "the log has seen commit 9 of it"
    reply = await rig.one(message(P))
    assert reply.status == Status.NOT_SERVING
    assert reply.code == "E_STORE_REFUSED"
    status = await rig.status()
    assert status["state"] == "refused"
    assert "commit 9" in status["detail"]
    assert len(rig.owner.registered) == 1


async def test_a_missing_database_is_never_recreated(rig_of, tmp_path):
    rig = rig_of()
    await rig.one(message(P))
    await rig.host.close()
    DataDirectory(tmp_path).service_path("purse").unlink()
    spec = ParticipantSpec(
        "purse",
        "unit.actors.runtime.actor_rig:app",
        str(tmp_path),
        "test",
        "run",
        make_settings().pack(),
    )
    again = ServiceActor(spec, rig.owner, OneLoop())
    payload = encode(
        CommandBundle(schema=1, sender="shard-0", incarnation="a", commands=[message(P)])
    )
    (reply,) = msgspec.msgpack.decode(await again.exchange(payload), type=ReplyBundle).replies
    assert reply.code == "E_STORE_REFUSED"
    assert not DataDirectory(tmp_path).service_path("purse").exists()
    await again.close()


async def test_a_damaged_manifest_is_refused(rig_of, tmp_path):
    (tmp_path / "created.json").write_text('{"schema": 1}')
    rig = rig_of()
    reply = await rig.one(message(P))
    assert reply.code == "E_STORE_REFUSED"
    assert "created.json" in reply.message


async def test_the_actor_waits_for_a_failing_disk_to_recover(rig_of, monkeypatch):
    failures = [StoreFullError("database or disk is full")]

    def opening(*args, **more):
        if failures:
            raise failures.pop()
        return SqliteServiceTables(*args, **more)

    monkeypatch.setattr("raytx.runtime.actor.OPEN_RETRY_S", 0.01)
    monkeypatch.setattr(data_directory, "SqliteServiceTables", opening)
    assert (await rig_of().one(message(P))).status is Status.YES
    assert not failures


async def test_damage_found_while_serving_stops_the_service(rig_of, tmp_path):
    rig = rig_of()
    await rig.one(message(R))
    with (
        closing(sqlite3.connect(DataDirectory(tmp_path).service_path("purse"))) as connection,
        connection,
    ):
        connection.execute("UPDATE ledger SET attempts = 77")
    connection.close()
    pending = asyncio.create_task(rig.exchange(message(R)))
    await async_until(lambda: rig.host._state == "refused")
    reply = await rig.one(message(R), sender="shard-1")
    assert reply.code == "E_STORE_REFUSED"
    pending.cancel()


@pytest.mark.breaks_an_actor
async def test_an_error_while_answering_exits_the_process(rig_of, monkeypatch):
    rig = rig_of()
    await rig.one(message(P, 1))
    ended = asyncio.get_running_loop().create_future()
    monkeypatch.setattr("os._exit", ended.set_result)

    def broken(_peer, _replies):
        raise KeyError("a bug")

    monkeypatch.setattr(rig.host._server, "put", broken)
    pending = asyncio.create_task(rig.exchange(message(P, 2)))
    assert await asyncio.wait_for(ended, WAIT_S) == 1
    pending.cancel()


@pytest.mark.breaks_an_actor
async def test_an_error_after_an_external_call_exits_the_process(rig_of, monkeypatch):
    rig = rig_of()
    await rig.one(message(P, 1))
    ended = asyncio.get_running_loop().create_future()
    monkeypatch.setattr("os._exit", ended.set_result)

    def broken(_works):
        raise KeyError("a bug")

    monkeypatch.setattr(rig.host._async_calls, "_resume", broken)
    purse.gate.set()
    pending = asyncio.create_task(rig.exchange(message(P, 2, operation="slow")))
    assert await asyncio.wait_for(ended, WAIT_S) == 1
    pending.cancel()


async def test_a_service_asks_about_a_step_in_doubt_until_it_gets_a_decision(rig_of):
    rig = rig_of(in_doubt_after_ms=100)
    await rig.exchange(message(P, 1), message(P, 2), message(P, 3))
    await rig.one(message(C, 3))
    await async_until(lambda: len(set(rig.owner.asked)) == 2)
    rig.owner.decisions = {txn(1): C, txn(2): R}
    await rig.owner.answered.wait()
    await async_until(lambda: len(rig.host._in_doubt) == 0)
    assert txn(3) not in rig.owner.asked
    rows = [stored_rows(rig, txn(n))[0].state for n in (1, 2)]
    assert rows == ["COMMITTED", "ROLLED_BACK"]


async def test_a_woken_sleeper_keeps_the_row_that_an_inquiry_has_committed(rig_of):
    rig = rig_of(in_doubt_after_ms=100)
    await rig.one(message(P))
    await rig.one(message(R, 9_000), watermark_ms=5_000)
    rig.owner.decisions = {txn(1): C}
    rig.owner.retention = (5_000, [txn(1)])
    await async_until(lambda: len(rig.host._in_doubt) == 0)
    await rig.host.close()
    again = rig_of()
    await again.one(message(R, 9_001), watermark_ms=5_000)
    assert (await again.one(message(C), watermark_ms=5_000, exempt=[txn(1)])).status is Status.ACK


async def test_a_service_asks_about_steps_in_doubt_after_a_restart(rig_of):
    rig = rig_of()
    await rig.one(message(P))
    await rig.host.close()
    again = rig_of(in_doubt_after_ms=100)
    again.owner.decisions = {txn(1): C}
    await async_until(lambda: again.owner.asked)
    await async_until(lambda: len(again.host._in_doubt) == 0)
    assert (await again.one(message(C))).status is Status.ACK
    assert (await again.status())["restarts"] == 1


async def test_a_retry_shares_the_external_call_that_is_already_running(rig_of):
    rig = rig_of()
    await rig.one(message(R, 9))
    first = asyncio.create_task(rig.exchange(message(P, operation="slow"), sender="s0"))
    second = asyncio.create_task(rig.exchange(message(P, operation="slow", attempt=2), sender="s1"))
    await async_until(lambda: len(rig.host._async_calls._calls.waiting((txn(1), "pay"))) == 2)
    purse.gate.set()
    replies = [*await first, *await second]
    assert [(r.status, r.attempt) for r in replies] == [(Status.YES, 1), (Status.YES, 2)]
    assert purse.asked == 1
    assert (await rig.one(message(P, operation="slow", attempt=3))).status is Status.YES
    assert purse.asked == 1


async def test_rollback_waits_for_the_external_call_and_undoes_it(rig_of, occurred):
    rig = rig_of()
    waiting = asyncio.create_task(rig.exchange(message(P, operation="slow"), sender="s0"))
    await async_until(lambda: purse.asked == 1)
    undoing = asyncio.create_task(rig.exchange(message(R, operation="slow"), sender="s1"))
    await async_until(lambda: len(rig.host._async_calls._calls.waiting((txn(1), "pay"))) == 2)
    purse.gate.set()
    assert [reply.status for reply in await undoing] == [Status.ACK]
    assert [reply.code for reply in await waiting] == ["E_LATE_PREPARE"]
    (row,) = stored_rows(rig, txn(1))
    assert row.state == "ROLLED_BACK"
    assert row.result == {"left": 10}
    assert purse.asked == 1
    occurred("rollback_during_external_call")


@pytest.mark.parametrize("amount", [13, 14])
async def test_a_failed_external_call_is_a_transient_error(rig_of, amount):
    rig = rig_of()
    purse.gate.set()
    reply = await asyncio.wait_for(rig.one(message(P, amount=amount, operation="slow")), WAIT_S)
    assert reply.status == Status.ERROR
    assert reply.code == "E_SERVICE_ERROR"
    assert len(rig.host._async_calls) == 0
    (row,) = stored_rows(rig, txn(1))
    # The outcome of the call is unknown.
    assert row.state == "ASKED"


async def test_a_retry_that_races_with_the_answer_makes_no_second_call(rig_of, monkeypatch):
    """A second call could have an external effect while the row records a refusal."""
    rig = rig_of()
    ran = threading.Event()
    release = threading.Event()

    def slow(runner, store, works, *more):
        outcomes = run_round(runner, store, works, *more)
        if works[0].command.attempt == 2:
            ran.set()
            release.wait(WAIT_S)
        return outcomes

    monkeypatch.setattr(host_module, "run_round", slow)
    first = asyncio.create_task(rig.exchange(message(P, operation="lend"), sender="s0"))
    await async_until(lambda: purse.asked == 1)
    repeat = message(P, operation="lend", attempt=2)
    second = asyncio.create_task(rig.exchange(repeat, sender="s1"))
    await async_until(ran.is_set)
    purse.gate.set()
    await async_until(lambda: rig.host._pending)
    release.set()
    assert [reply.code for reply in [*await first, *await second]] == ["LATER", "LATER"]
    assert purse.asked == 1


async def test_a_retry_in_the_same_round_as_the_refusal_makes_no_call(rig_of, monkeypatch):
    rig = rig_of()
    ran = threading.Event()
    release = threading.Event()

    def slow(runner, store, works, *more):
        if works[0].command.operation == "hold":
            ran.set()
            release.wait(WAIT_S)
        return run_round(runner, store, works, *more)

    monkeypatch.setattr(host_module, "run_round", slow)
    monkeypatch.setattr(host_module, "SHORT_MAX", 0)
    first = asyncio.create_task(rig.exchange(message(P, operation="lend"), sender="s0"))
    await async_until(lambda: purse.asked == 1)
    other = asyncio.create_task(rig.exchange(message(P, 2), sender="s2"))
    await async_until(ran.is_set)
    second = asyncio.create_task(rig.exchange(message(P, operation="lend", attempt=2), sender="s1"))
    await async_until(lambda: len(rig.host._pending) == 1)
    purse.gate.set()
    await async_until(lambda: len(rig.host._pending) == 2)
    release.set()
    await other
    assert [reply.code for reply in [*await first, *await second]] == ["LATER", "LATER"]
    assert (await rig.one(message(R, operation="lend"))).status is Status.ACK
    assert purse.asked == 1


async def test_other_steps_do_not_wait_for_a_slow_external_call(rig_of, occurred):
    rig = rig_of()
    slow = asyncio.create_task(rig.exchange(message(P, 1, operation="slow")))
    await async_until(lambda: purse.asked == 1)
    quick = asyncio.create_task(rig.exchange(message(P, 2)))
    done, _ = await asyncio.wait([slow, quick], return_when=asyncio.FIRST_COMPLETED, timeout=WAIT_S)
    assert [r.transaction for call in done for r in call.result()] == [txn(2)]
    purse.gate.set()
    await asyncio.wait([slow, quick], timeout=WAIT_S, return_when=asyncio.FIRST_COMPLETED)
    occurred("stuck_process")


async def test_a_payload_that_is_not_a_bundle_is_refused(rig_of, occurred):
    rig = rig_of()
    for payload in (
        b"\xc1",
        b"",
        encode(CommandBundle(schema=99, sender="s", incarnation="a", commands=[])),
    ):
        with pytest.raises(DefiniteError, match="E_INVALID_INPUT"):
            await rig.host.exchange(payload)
    occurred("corrupt_message")


async def test_simulated_faults_are_applied(rig_of):
    rig = rig_of(faults={"purse": FaultSettings(decline=1.0)})
    assert (await rig.one(message(P))).code == "SIMULATED_DECLINE"


async def test_an_expired_prepare_is_never_run(rig_of, occurred):
    rig = rig_of()
    await rig.one(message(P, 1), watermark_ms=500)
    reply = await rig.one(message(P, 2), watermark_ms=5_000)
    assert reply.status == Status.NO
    assert reply.code == "E_EXPIRED"
    exempt = await rig.one(message(P, 3), watermark_ms=6_000, exempt=[txn(3)])
    assert exempt.status is Status.YES
    told_later = await rig.one(message(P, 4), sender="shard-1", watermark_ms=6_000, exempt=[txn(4)])
    assert told_later.status is Status.YES
    occurred("message_after_purge")


async def test_the_sequence_is_registered_again_after_it_changes(rig_of, monkeypatch):
    monkeypatch.setattr(participant_actor, "REGISTER_S", 0.02)
    rig = rig_of()
    await rig.one(message(P))
    await async_until(lambda: len(rig.owner.registered) == 2)
    (first, before), (second, after) = rig.owner.registered
    assert first == second
    assert after == before + 1


async def test_small_rounds_run_on_the_event_loop_if_writes_are_fast(rig_of, monkeypatch) -> None:
    monkeypatch.setattr(writer_module, "QUICK_S", 10.0)
    rig = rig_of()
    where = []
    run = host_module.run_round

    def located(*args):
        where.append(threading.get_ident() == threading.main_thread().ident)
        return run(*args)

    monkeypatch.setattr(host_module, "run_round", located)
    # A call that had no answer would be held for longer than this timeout.
    async with asyncio.timeout(LONG_POLL_S / 2):
        for number in range(writer_module.QUICK_JOBS + 5):
            assert (await rig.one(message(P, number, amount=1))).status is Status.YES
            assert (await rig.one(message(C, number))).status is Status.ACK
    assert not where[0]
    assert all(where[writer_module.QUICK_JOBS :])


async def test_a_slow_call_is_reported_as_working_and_not_as_in_doubt(rig_of):
    rig = rig_of(in_doubt_after_ms=100)
    payload = encode(
        CommandBundle(
            schema=1, sender="shard-0", incarnation="a", commands=[message(P, operation="slow")]
        )
    )
    (reply,) = msgspec.msgpack.decode(await rig.host.exchange(payload), type=ReplyBundle).replies
    assert reply.status == Status.WORKING
    assert reply.calls == 1
    await rig.one(message(P, 2))
    await async_until(lambda: txn(2) in rig.owner.asked)
    assert txn(1) not in rig.owner.asked
    purse.gate.set()
    replies = await rig.exchange(message(P, operation="slow", attempt=2))
    assert {reply.status for reply in replies} == {Status.YES}
