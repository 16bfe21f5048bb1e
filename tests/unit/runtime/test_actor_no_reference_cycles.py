"""An actor's recurring work leaves no reference cycles behind.

Only the garbage collector frees cycles, and most serving processes rarely run it
(`raytx/runtime/actor.py`). Until then, whole rounds with all their rows would stay in
memory.
"""

from __future__ import annotations

import gc
from collections.abc import Awaitable, Callable
from contextlib import suppress
from pathlib import Path
from typing import override

import msgspec

from raytx.actors.runtime.providers.async_calls import CallThread
from raytx.actors.runtime.rounds.round_runner import RoundRunner
from raytx.actors.runtime.steps.ledger import Retention
from raytx.actors.runtime.steps.work import Work
from raytx.actors.runtime.stored_state.store import Store
from raytx.actors.shop import payment
from raytx.definitions.definition import encode_plain
from raytx.definitions.settings import Settings
from raytx.orchestrator.transaction_log.actor import LogSpec, TransactionLog
from raytx.rpc.bundling import BundlingClient, BundlingServer, Channel
from raytx.storage.sqlite.schema import create_log, create_store
from raytx.storage.sqlite.tables import SqliteServiceTables
from raytx.wire.ids import make_id
from raytx.wire.log_messages import AppendRequest, EpochRecord, TakeRequest
from raytx.wire.messages import Command, Kind
from raytx.wire.records import Begun, Decided, Decision, Ended, encode

NOW_MS = 1_700_000_000_000
TIMES = 50


async def circles(once: Callable[[int], Awaitable[None]]) -> int:
    """Return how many objects in reference cycles each repetition leaves."""
    # Warm up first, because objects that are created only once may stay.
    await once(0)
    # Earlier tests may leave garbage that cannot be freed, and that every collection counts again.
    gc.freeze()
    gc.disable()
    try:
        for number in range(1, TIMES + 1):
            await once(number)
        return gc.collect() // TIMES
    finally:
        gc.enable()


async def test_code_that_creates_reference_cycles_is_detected() -> None:
    async def once(_: int) -> None:
        circle: list[object] = []
        circle.append(circle)

    assert await circles(once) == 1


async def test_an_append_leaves_no_reference_cycle(tmp_path: Path) -> None:
    create_log(tmp_path / "log" / "log.sqlite")
    log = TransactionLog(
        LogSpec(str(tmp_path), "raytx-test", "run", Settings(log_level="OFF").pack())
    )
    await log.take(
        encode(
            TakeRequest(
                schema=1, shard=0, incarnation="first", partitions=[7], pid=1, deployment_run="run"
            )
        )
    )

    async def once(number: int) -> None:
        txn = make_id(NOW_MS, 7, 1, number)
        records = [
            Begun(
                txn,
                txn,
                b"a" * 16,
                "order",
                version=1,
                input=b"input",
                began_ms=NOW_MS,
                deadline_ms=NOW_MS + 30_000,
                duration_ms=30_000,
            ),
            Decided(txn, Decision.COMMIT, NOW_MS),
            Ended(txn, NOW_MS),
        ]
        await log.append(
            encode(
                AppendRequest(
                    schema=1,
                    shard=0,
                    incarnation="first",
                    sequence=number + 1,
                    records=[EpochRecord(1, record) for record in records],
                )
            )
        )

    assert await circles(once) == 0
    assert log._purging is not None
    log._purging.cancel()
    log._writer.close()
    log._readers.shutdown()


async def test_a_service_round_leaves_no_reference_cycle(tmp_path: Path) -> None:
    create_store(tmp_path / "payment.sqlite", "payment")
    store = Store(SqliteServiceTables(tmp_path / "payment.sqlite", "payment", "run"))
    runner = RoundRunner("payment", payment.Payment().bound, store)
    request = encode_plain({"lines": [{"account": "ann", "amount_minor": 5}]})

    async def once(number: int) -> None:
        txn = make_id(NOW_MS, 7, 1, number)
        for kind in (Kind.PREPARE, Kind.COMMIT):
            command = Command(
                txn, "deposit", kind, attempt=1, epoch=1, operation="deposit", request=request
            )
            (outcome,) = runner.run([Work(command, "shard-0")], Retention(), NOW_MS)
            assert outcome.reply is not None

    assert await circles(once) == 0
    store.close()


async def test_a_failed_external_call_leaves_no_reference_cycle() -> None:
    thread = CallThread("calls-test")

    async def fails() -> None:
        raise ConnectionError

    async def once(_: int) -> None:
        with suppress(ConnectionError):
            await thread.run(fails)

    assert await circles(once) == 0
    thread.close()


async def test_an_exchange_leaves_no_reference_cycle() -> None:
    responder: BundlingServer[int] = BundlingServer()
    received: list[int] = []

    class Port:
        async def call(self, payload: bytes) -> bytes:
            responder.put("me", msgspec.msgpack.decode(payload))
            return msgspec.msgpack.encode(await responder.collect("me"))

    class Numbers(Channel[int, int]):
        key = int
        encode = msgspec.msgpack.encode
        deliver = received.extend

        @override
        def decode(self, answer: bytes) -> tuple[str, list[int], int]:
            return "", msgspec.msgpack.decode(answer), 0

        @override
        def settles(self, _result: int, _operation: int) -> bool:
            return True

        @override
        def size(self, _operation: int) -> int:
            return 0

    responder.open("me")
    caller = BundlingClient(Port(), Numbers())

    async def once(number: int) -> None:
        caller.send([number])
        while caller._calls:
            await next(iter(caller._calls))

    assert await circles(once) == 0
    assert received == list(range(TIMES + 1))
    await caller.close()
