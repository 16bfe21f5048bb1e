"""The client's connection to shards that are full, or do not answer."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Callable, Iterator
from types import SimpleNamespace
from typing import override

import msgspec
import pytest

from raytx.client import connection as connection_module
from raytx.client.connection import Connection
from raytx.client.handle import Handle
from raytx.errors import (
    DefiniteError,
    ErrorCode,
    IndefiniteError,
    OverloadedError,
    RefusedForNowError,
)
from raytx.orchestrator.core.effects import database_away
from raytx.wire.ids import partition_of_key
from raytx.wire.messages import (
    SCHEMA_VERSION,
    ClientBundle,
    LookupRequest,
    OutcomeBundle,
    OutcomeMessage,
    OutcomeStatus,
    SubmitRequest,
)
from unit.client.scripted_shard import Shard, committed, full, silent
from unit.waiting import WAIT_S, async_until, until


@pytest.fixture
def talk() -> Iterator[Callable[..., Connection]]:
    opened: list[Connection] = []

    def make(*shards: Shard, **more: object) -> Connection:
        opened.append(Connection(len(shards), lambda number: shards[number], **more))
        return opened[-1]

    yield make
    for connection in opened:
        connection.close()


def submit(connection: Connection, key: str) -> Handle:
    return connection.request(
        key,
        lambda number: SubmitRequest(number, key, "s", input=b"", duration_ms=0),
        lambda handle: handle,
    )


def test_a_full_shard_gets_no_submit_before_its_retry_delay(talk) -> None:
    shard = Shard(full())
    connection = talk(shard)
    assert connection.refusal("k", "s") is None
    with pytest.raises(OverloadedError):
        submit(connection, "k").outcome(WAIT_S)
    refusal = connection.refusal("k", "s")
    assert refusal is not None
    assert 59_000 < refusal.retry_after_ms <= 60_001


def test_a_full_shard_gets_submits_again_after_its_retry_delay(talk) -> None:
    shard = Shard(full(retry_after_ms=1))
    connection = talk(shard)
    with pytest.raises(OverloadedError):
        submit(connection, "k").outcome(WAIT_S)
    time.sleep(0.002)
    assert connection.refusal("k", "s") is None
    shard.answer = committed
    assert submit(connection, "k").outcome(WAIT_S).committed


def test_one_full_shard_does_not_block_the_others(talk) -> None:
    keys = {partition_of_key(f"k{n}") % 2: f"k{n}" for n in range(20)}
    connection = talk(Shard(full()), Shard(committed))
    with pytest.raises(OverloadedError):
        submit(connection, keys[0]).outcome(WAIT_S)
    assert connection.refusal(keys[0], "s") is not None
    assert connection.refusal(keys[1], "s") is None
    assert submit(connection, keys[1]).outcome(WAIT_S).committed


def test_a_shard_that_is_full_for_one_saga_still_gets_other_sagas(talk) -> None:
    connection = talk(Shard(full()))
    with pytest.raises(OverloadedError):
        submit(connection, "k").outcome(WAIT_S)
    assert connection.refusal("k", "s") is not None
    assert connection.refusal("k", "t") is None


def test_a_shard_that_reports_a_service_as_down_gets_no_sagas_using_that_service(talk) -> None:
    shard = Shard(
        lambda submit: OutcomeMessage(
            submit.number,
            transaction="",
            status=OutcomeStatus.REJECTED,
            results=[],
            code="E_UNAVAILABLE",
            message="pay does not answer",
            service="pay",
            retry_after_ms=60_000,
        )
    )
    connection = talk(shard)
    with pytest.raises(RefusedForNowError) as told:
        submit(connection, "k").outcome(WAIT_S)
    refusal = connection.refusal("k2", "s")
    assert refusal is not None
    assert (
        (refusal.code, refusal.message)
        == (told.value.code, told.value.message)
        == ("E_UNAVAILABLE", "pay does not answer")
    )
    assert 59_000 < refusal.retry_after_ms <= 60_001
    assert connection.refusal("k2", "t") is None


def test_a_shard_can_report_that_it_is_full_before_it_refuses_a_submit(talk) -> None:
    shard = Shard(committed)
    connection = talk(shard)
    shard.full_ms = {"s": 60_000}
    assert submit(connection, "k").outcome(WAIT_S).committed
    refusal = connection.refusal("k2", "s")
    assert refusal is not None
    assert refusal.retry_after_ms > 59_000
    assert connection.refusal("k2", "t") is None


def test_pending_submits_are_bounded_and_lookups_still_go_through(talk) -> None:
    connection = talk(Shard(silent), waiting_max=3)
    for number in range(3):
        assert connection.refusal(f"k{number}", "s") is None
        submit(connection, f"k{number}")
    refusal = connection.refusal("k3", "s")
    assert refusal is not None
    assert refusal.retry_after_ms > 0
    assert connection.waiting == 3
    connection.request("k1", lambda number: LookupRequest(number, "k1"), lambda handle: handle)
    assert connection.waiting == 4


def test_an_abandoned_submit_is_not_sent_again(talk) -> None:
    shard = Shard(silent)
    shard.breaks = True
    connection = talk(shard)
    handles = [submit(connection, key) for key in ("given up", "kept")]
    until(lambda: len(shard.submits) >= len(handles))
    connection.abandon(handles[0].number)
    assert connection.waiting == 1
    shard.answer = committed
    connection._loop.call_soon_threadsafe(shard.gone.set)
    assert handles[1].outcome(WAIT_S).committed
    assert [one.key for one in shard.submits].count("given up") == 1


def test_an_unreadable_answer_leaves_no_caller_waiting(talk) -> None:
    class Newer(Shard):
        @override
        async def call(self, payload: bytes) -> bytes:
            return b"\xc1"

    connection = talk(Newer(silent))
    handle = submit(connection, "k")
    with pytest.raises(IndefiniteError, match="this client has failed"):
        handle.outcome(WAIT_S)
    with pytest.raises(IndefiniteError, match="this client has failed"):
        submit(connection, "again")


class SmallShard(Shard):
    """Accepts a limited number of submits, refuses the rest, and commits one per call."""

    def __init__(self, room: int, retry_after_ms: int = 5) -> None:
        super().__init__(full(retry_after_ms))
        self.room = room
        self.refused = 0

    @override
    async def call(self, payload: bytes) -> bytes:
        bundle = msgspec.msgpack.decode(payload, type=ClientBundle)
        taken = bundle.submits[: self.room]
        refused = bundle.submits[self.room :]
        self.submits += taken
        self.refused += len(refused)
        await asyncio.sleep(0)
        return msgspec.msgpack.encode(
            OutcomeBundle(
                SCHEMA_VERSION, [*map(committed, taken), *map(self.answer, refused)], self.full_ms
            )
        )


def patient(connection: Connection, key: str, wait_ms: int, saga: str = "s") -> Handle:
    return connection.request(
        key,
        lambda number: SubmitRequest(number, key, saga, input=b"", duration_ms=0),
        lambda handle: handle,
        wait_ms=wait_ms,
    )


@pytest.mark.parametrize("shards", [1, 3])
def test_submits_that_wait_for_capacity_are_each_placed_exactly_once(talk, shards) -> None:
    small = [SmallShard(room=7) for _ in range(shards)]
    connection = talk(*small, waiting_max=20)
    handles = [patient(connection, f"k{number}", 60_000) for number in range(500)]
    assert all(handle.outcome(WAIT_S).committed for handle in handles)
    placed = [submit.key for shard in small for submit in shard.submits]
    assert sorted(placed) == sorted(f"k{number}" for number in range(500))
    assert connection.waiting == 0


def test_no_transaction_begins_if_the_wait_for_capacity_times_out(talk) -> None:
    shard = Shard(full())
    connection = talk(shard)
    handles = [patient(connection, f"k{number}", 20) for number in range(3)]
    for handle in handles:
        with pytest.raises(OverloadedError) as told:
            handle.outcome(WAIT_S)
        assert told.value.retry_after_ms > 0
    # The shard has said when to retry, and the client sends no request before then.
    assert len(shard.submits) <= 3


def test_a_submit_that_waits_for_capacity_does_not_block_others(talk) -> None:
    shard = Shard(lambda submit: full()(submit) if submit.flow == "s" else committed(submit))
    connection = talk(shard, waiting_max=2)
    waiting = [patient(connection, f"k{number}", 600_000) for number in range(10)]
    assert patient(connection, "other", 60_000, saga="t").outcome(WAIT_S).committed
    assert connection.refusal("k", "t") is None
    assert not any(handle.done() for handle in waiting)


def test_a_submit_that_waits_for_capacity_can_be_abandoned(talk) -> None:
    shard = Shard(full(retry_after_ms=30))
    connection = talk(shard)
    given_up = patient(connection, "given up", 60_000)
    kept = patient(connection, "kept", 60_000)
    until(lambda: len(shard.submits) >= 2)
    shard.answer = committed
    connection.abandon(given_up.number)
    assert kept.outcome(WAIT_S).committed
    assert [one.key for one in shard.submits].count("given up") == 1


@pytest.mark.parametrize(("before", "after"), [(1, 2), (2, 1)])
def test_a_waiting_submit_waits_for_its_new_shard_after_resharding(before, after) -> None:
    key = next(key for key in map(str, range(99)) if partition_of_key(key) % 2)
    old = Shard(full())
    new = Shard(lambda one: full()(one) if one.flow == "s" else committed(one))
    shards = [old, old]
    connection = Connection(before, lambda number: shards[number])

    async def reshard() -> None:
        await async_until(lambda: connection.refusal(key, "s"))
        shards[:] = new, new
        connection.move(after, 10)

    try:
        waiting = patient(connection, key, 600_000)
        connection.run(reshard())
        # The new shard is asked at once, and is left alone after it has refused.
        for number in range(5):
            assert patient(connection, f"k{number}", 600_000, saga="t").outcome(WAIT_S).committed
        assert [one.key for one in new.submits].count(key) == 1
        assert not waiting.done()
    finally:
        connection.close()


def test_a_refusal_for_another_reason_is_reported_at_once(talk) -> None:
    connection = talk(
        Shard(
            lambda submit: OutcomeMessage(
                submit.number,
                transaction="",
                status=OutcomeStatus.REJECTED,
                results=[],
                code="E_PAUSED",
                message="paused by ann",
                retry_after_ms=60_000,
            )
        )
    )
    with pytest.raises(RefusedForNowError, match="E_PAUSED"):
        patient(connection, "k", 600_000).outcome(WAIT_S)
    assert connection.waiting == 0


def test_closing_fails_the_submits_that_wait_for_capacity(talk) -> None:
    connection = talk(Shard(full()))
    handles = [patient(connection, f"k{number}", 60_000) for number in range(3)]
    connection.close()
    for handle in handles:
        with pytest.raises(IndefiniteError, match="closed"):
            handle.outcome(WAIT_S)


def away(submit: SubmitRequest) -> OutcomeMessage:
    return database_away(submit.number, "the database")


def test_a_submit_that_was_sent_once_is_refused_while_the_database_is_unavailable(talk) -> None:
    with pytest.raises(RefusedForNowError, match=r"E_UNAVAILABLE.*an earlier submit"):
        submit(talk(Shard(away)), "k").outcome(WAIT_S)


@pytest.mark.parametrize("first", ["broken", "handed over", "moved"])
def test_a_submit_that_may_have_begun_waits_for_the_database(talk, first) -> None:
    def answer(request: SubmitRequest) -> OutcomeMessage | None:
        if len(shard.submits) > 1:
            return away(request) if len(shard.submits) < 5 else committed(request)
        if first == "broken":
            raise IndefiniteError(ErrorCode.UNREACHABLE, "the connection broke")
        if first == "moved":
            asyncio.get_running_loop().call_soon(connection.move, 1, 10)
            return None
        return OutcomeMessage(request.number, "", OutcomeStatus.RETRY)

    shard = Shard(answer)
    connection = talk(shard)
    assert submit(connection, "k").outcome(WAIT_S).committed


def refused(code: str, retry_after_ms: int = 0) -> Callable[[SubmitRequest], OutcomeMessage]:
    return lambda request: OutcomeMessage(
        request.number,
        transaction="",
        status=OutcomeStatus.REJECTED,
        results=[],
        code=code,
        message="no",
        retry_after_ms=retry_after_ms,
    )


def after_a_first_copy(
    talk: Callable[..., Connection], fate: str, then: Callable[[SubmitRequest], OutcomeMessage]
) -> Connection:
    """A connection whose shard ignores the first copy of a submit, but answers later copies."""

    def answer(request: SubmitRequest) -> OutcomeMessage | None:
        if len(shard.submits) > 1:
            return then(request)
        if fate == "broken":
            raise IndefiniteError(ErrorCode.UNREACHABLE, "the connection broke")
        if fate == "moved":
            asyncio.get_running_loop().call_soon(connection.move, 1, 10)
            return None
        return OutcomeMessage(request.number, "", OutcomeStatus.RETRY)

    shard = Shard(answer)
    connection = talk(shard)
    return connection


@pytest.mark.parametrize("fate", ["broken", "moved"])
@pytest.mark.parametrize(
    ("code", "retry_after_ms"),
    [
        ("E_OVERLOADED", 60_000),
        ("E_PAUSED", 5_000),
        ("E_DRAINING", 100),
        ("E_UNAVAILABLE", 100),
        ("E_DISK_FULL", 0),
        # Another release may accept the other copy.
        ("E_UNKNOWN_SAGA", 0),
        ("E_INVALID_INPUT", 0),
    ],
)
def test_a_refusal_is_not_definite_if_the_submit_was_sent_twice(
    talk, fate, code, retry_after_ms
) -> None:
    connection = after_a_first_copy(talk, fate, refused(code, retry_after_ms))
    with pytest.raises(IndefiniteError, match=f"E_UNREACHABLE.*{code}.*same key"):
        submit(connection, "k").outcome(WAIT_S)


def test_a_capacity_timeout_is_not_definite_if_the_submit_was_sent_twice(talk, monkeypatch) -> None:
    clock = SimpleNamespace(now_s=0.0, monotonic=lambda: clock.now_s)
    monkeypatch.setattr(connection_module, "time", clock)
    connection = after_a_first_copy(talk, "moved", full())
    handle = patient(connection, "k", 1_000)
    until(lambda: connection.refusal("k", "s") is not None)
    clock.now_s = 2.0
    patient(connection, "wakes the queue", 1_000)
    with pytest.raises(IndefiniteError, match=r"E_UNREACHABLE.*E_OVERLOADED"):
        handle.outcome(WAIT_S)


@pytest.mark.parametrize("code", ["E_KEY_CONFLICT", "E_INVALID_KEY"])
def test_a_refusal_stays_definite_if_every_copy_of_the_submit_would_get_it(talk, code) -> None:
    with pytest.raises(DefiniteError, match=code):
        submit(after_a_first_copy(talk, "broken", refused(code)), "k").outcome(WAIT_S)


def test_a_refusal_is_definite_if_the_shard_rejected_the_earlier_copy_of_the_submit(talk) -> None:
    with pytest.raises(OverloadedError):
        submit(after_a_first_copy(talk, "returned", full()), "k").outcome(WAIT_S)


class ForgetfulShard:
    """Answers each call with the previous call's results; a test can change its session."""

    def __init__(self) -> None:
        self.session = "first"
        self.keys = list[str]()
        self._ready: list[OutcomeMessage] = []

    async def call(self, payload: bytes) -> bytes:
        submits = msgspec.msgpack.decode(payload, type=ClientBundle).submits
        self.keys += [one.key for one in submits]
        outcomes = self._ready
        self._ready = [refused("E_PAUSED", 1)(one) for one in submits]
        return msgspec.msgpack.encode(OutcomeBundle(SCHEMA_VERSION, outcomes, {}, self.session))


def test_the_submit_that_opens_a_new_session_is_sent_once(talk) -> None:
    shard = ForgetfulShard()
    connection = talk(shard)
    for key in ("before", "after"):
        with pytest.raises(RefusedForNowError, match="E_PAUSED"):
            submit(connection, key).outcome(WAIT_S)
        shard.session = "second"
    assert shard.keys == ["before", "after"]
