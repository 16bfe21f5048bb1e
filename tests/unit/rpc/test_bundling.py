"""Bundling client and server, connected to each other and to ports that fail."""

from __future__ import annotations

import asyncio
from operator import attrgetter
from typing import NamedTuple, override

from raytx.errors import IndefiniteError
from raytx.rpc import bundling
from raytx.rpc.bundling import BundlingClient, BundlingServer, Channel
from unit.waiting import async_until, in_virtual_time


class Op(NamedTuple):
    key: str
    attempt: int = 1


class Port:
    """Passes operations to a server without encoding them, or fails while `down` is set."""

    def __init__(self) -> None:
        self.responder: BundlingServer[Op] = BundlingServer()
        self.calls: list[list[Op]] = []
        self.down = False
        self.arrived = asyncio.Event()

    async def call(self, payload: bytes) -> bytes:
        ops = [Op(*pair) for pair in eval(payload.decode())]
        if self.down:
            raise IndefiniteError("E_UNREACHABLE", "down")
        self.calls.append(ops)
        self.arrived.set()
        self.arrived = asyncio.Event()
        responder = self.responder
        results = await responder.collect("peer", empty=not ops)
        session_id = responder.session_id("peer")
        sent = responder.sent("peer")
        return repr((session_id, [tuple(r) for r in results], sent)).encode()


class OpChannel(Channel[Op, Op]):
    key = attrgetter("key")

    def __init__(self, delivered: list[Op], lost: list[IndefiniteError]) -> None:
        self._delivered = delivered
        self._lost = lost

    @override
    def encode(self, operations: list[Op]) -> bytes:
        return repr([tuple(one) for one in operations]).encode()

    @override
    def decode(self, answer: bytes) -> tuple[str, list[Op], int]:
        conversation, results, sent = eval(answer.decode())
        return conversation, [Op(*pair) for pair in results], sent

    @override
    def deliver(self, results: list[Op]) -> None:
        self._delivered.extend(results)

    @override
    def settles(self, result: Op, operation: Op) -> bool:
        return result.attempt >= operation.attempt

    @override
    def size(self, _operation: Op) -> int:
        return 0

    @override
    def lost(self, error: IndefiniteError) -> None:
        self._lost.append(error)


def caller_of(
    port: Port, delivered: list[Op], lost: list[IndefiniteError] | None = None, **overrides
) -> BundlingClient[Op, Op]:
    channel = OpChannel(delivered, [] if lost is None else lost)
    vars(channel).update(overrides)
    return BundlingClient(port, channel)


@in_virtual_time
async def test_operations_accumulate_while_a_call_is_in_flight() -> None:
    port = Port()
    delivered = []
    caller = caller_of(port, delivered)
    port.responder.busy = True
    for name in "abc":
        caller.send([Op(name)])
        await asyncio.sleep(0)
    assert port.calls == [[Op("a")]]
    port.responder.put("peer", [Op("a")])
    await async_until(lambda: len(port.calls) == 2)
    assert port.calls[1] == [Op("b"), Op("c")]
    port.responder.put("peer", [Op("b"), Op("c")])
    await async_until(lambda: not caller.outstanding)
    assert delivered == [Op("a"), Op("b"), Op("c")]
    await caller.close()


@in_virtual_time
async def test_accumulated_operations_are_sent_if_the_current_call_is_slow() -> None:
    port = Port()
    delivered = []
    caller = caller_of(port, delivered)
    port.responder.busy = True
    caller.send([Op("slow")])
    await async_until(lambda: len(port.calls) == 1)
    caller.send([Op("b")])
    caller.send([Op("c")])
    await async_until(lambda: len(port.calls) == 2)
    assert port.calls[1] == [Op("b"), Op("c")]
    await caller.close()


@in_virtual_time
async def test_operations_do_not_wait_for_a_call_whose_results_have_already_arrived(
    monkeypatch,
) -> None:
    monkeypatch.setattr(bundling, "GATHER_S_MIN", 60)
    port = Port()
    delivered = []
    caller = caller_of(port, delivered, gather_s_max=60)
    port.responder.busy = True
    # This operation stays outstanding, like a step that waits for a lock, so one call is always
    # collecting results.
    caller.send([Op("waiter", 2)])
    await async_until(lambda: port.calls)
    port.responder.put("peer", [Op("waiter", 1)])
    await async_until(lambda: port.calls[-1] == [])
    for operation in map(Op, "abc"):
        caller.send([operation])
        await async_until(lambda operation=operation: port.calls[-1] == [operation])
        port.responder.put("peer", [operation])
        await async_until(lambda operation=operation: operation in delivered)
    assert len(port.calls) == 5
    await caller.close()


@in_virtual_time
async def test_a_full_bundle_is_sent_without_waiting_for_the_current_call(monkeypatch) -> None:
    monkeypatch.setattr(bundling, "BUNDLE_MAX", 2)
    monkeypatch.setattr(bundling, "GATHER_S_MIN", 60)
    port = Port()
    delivered = []
    caller = caller_of(port, delivered, gather_s_max=60)
    port.responder.busy = True
    caller.send([Op("a"), Op("b"), Op("c")])
    await async_until(lambda: len(port.calls) == 1)
    caller.send([Op("d"), Op("e")])
    await async_until(lambda: len(port.calls) == 2)
    assert port.calls == [[Op("a"), Op("b")], [Op("c"), Op("d")]]
    port.responder.put("peer", [Op("a"), Op("b")])
    await asyncio.sleep(0.01)
    # One operation does not fill a bundle
    assert len(port.calls) == 2
    port.responder.put("peer", [Op("c"), Op("d")])
    await async_until(lambda: len(port.calls) == 3)
    assert port.calls[2] == [Op("e")]
    await caller.close()


@in_virtual_time
async def test_an_operation_that_the_current_call_may_wait_for_is_sent_at_once(monkeypatch) -> None:
    monkeypatch.setattr(bundling, "GATHER_S_MIN", 600)
    port = Port()
    caller = caller_of(port, [], gather_s_max=600, unblocks=Op("commit").__eq__)
    port.responder.busy = True
    for name in ("waits for a row", "step", "commit"):
        caller.send([Op(name)])
        await asyncio.sleep(0)
    await async_until(lambda: len(port.calls) == 2)
    assert port.calls[1] == [Op("step"), Op("commit")]
    await caller.close()


@in_virtual_time
async def test_two_full_bundles_are_sent_at_once(monkeypatch) -> None:
    monkeypatch.setattr(bundling, "BUNDLE_MAX", 2)
    monkeypatch.setattr(bundling, "GATHER_S_MIN", 60)
    port = Port()
    caller = caller_of(port, [], gather_s_max=60)
    port.responder.busy = True
    caller.send([Op(name) for name in "abcdef"])
    await async_until(lambda: len(port.calls) == 2)
    assert port.calls == [[Op("a"), Op("b")], [Op("c"), Op("d")]]
    await caller.close()


@in_virtual_time
async def test_bundles_begin_small_after_each_pause() -> None:
    port = Port()
    caller = caller_of(port, [], first_bundle_max=4)
    for _ in range(2):
        port.calls.clear()
        backlog = [Op(str(number)) for number in range(25)]
        caller.send(backlog)
        await async_until(lambda: sum(map(len, port.calls)), 25)
        assert [len(call) for call in port.calls if call] == [4, 6, 9, 6]
        port.responder.put("peer", backlog)
        await asyncio.sleep(bundling.PAUSE_S)
    await caller.close()


@in_virtual_time
async def test_a_lazy_operation_is_sent_with_others_or_after_a_short_delay() -> None:
    port = Port()
    delivered = []
    caller = caller_of(port, delivered, finishes=lambda op: op.key.startswith("patient"))
    caller.send([Op("patient-1")])
    await asyncio.sleep(0)
    assert port.calls == []
    caller.send([Op("urgent")])
    await async_until(lambda: port.calls)
    assert port.calls == [[Op("patient-1"), Op("urgent")]]
    port.responder.put("peer", [Op("patient-1"), Op("urgent")])
    await async_until(lambda: not caller.outstanding)
    caller.send([Op("patient-2")])
    await async_until(lambda: len(port.calls) == 2)
    assert port.calls[1] == [Op("patient-2")]
    await caller.close()


@in_virtual_time
async def test_finishing_operations_are_sent_before_new_work(monkeypatch) -> None:
    monkeypatch.setattr(bundling, "BUNDLE_MAX", 3)
    port = Port()
    delivered = []
    caller = caller_of(port, delivered, finishes=lambda op: op.key.startswith("commit"))
    port.responder.busy = True
    caller.send([Op("a")])
    await async_until(lambda: len(port.calls) == 1)
    caller.send([Op("b"), Op("c"), Op("commit-1"), Op("d"), Op("commit-2")])
    port.responder.put("peer", [Op("a")])
    await async_until(lambda: len(port.calls) == 2)
    assert port.calls[1] == [Op("commit-1"), Op("commit-2"), Op("b")]
    port.responder.put("peer", port.calls[1])
    await async_until(lambda: len(port.calls) == 3)
    assert port.calls[2] == [Op("c"), Op("d")]
    await caller.close()


@in_virtual_time
async def test_large_operations_are_split_across_several_calls(monkeypatch) -> None:
    monkeypatch.setattr(bundling, "BUNDLE_BYTES_MAX", 10)
    port = Port()
    delivered = []
    caller = caller_of(port, delivered, size=lambda op: len(op.key))
    caller.send([Op("four"), Op("five5"), Op("x"), Op("longer than a call may be"), Op("y")])
    await async_until(
        lambda: [[op.key for op in call] for call in port.calls if call],
        [["four", "five5", "x"], ["longer than a call may be"], ["y"]],
    )
    port.responder.put("peer", [op for call in port.calls for op in call])
    await async_until(lambda: not caller.outstanding)
    assert len(delivered) == 5
    await caller.close()


@in_virtual_time
async def test_long_results_are_fetched_in_several_calls(monkeypatch) -> None:
    monkeypatch.setattr(bundling, "BUNDLE_BYTES_MAX", 10)
    responder: BundlingServer[Op] = BundlingServer(lambda op: len(op.key))
    waiting = asyncio.create_task(responder.collect("peer"))
    await asyncio.sleep(0)
    results = [Op("four"), Op("five5"), Op("x"), Op("longer than a call may be"), Op("y")]
    responder.put("peer", results)
    assert await waiting == results[:3]
    assert await responder.collect("peer") == results[3:4]
    responder.put("peer", [Op("z")])
    assert await responder.collect("peer") == [Op("y"), Op("z")]


@in_virtual_time
async def test_a_newer_call_makes_an_idle_server_answer_the_older_call() -> None:
    port = Port()
    delivered = []
    caller = caller_of(port, delivered)
    caller.send([Op("slow")])
    await async_until(lambda: len(port.calls) == 1)
    caller.send([Op("next")])
    await async_until(lambda: len(port.calls) == 2)
    # The first call has returned empty, so there is room for another
    caller.send([Op("third")])
    await async_until(lambda: len(port.calls) == 3)
    assert not delivered
    await caller.close()


@in_virtual_time
async def test_a_result_of_an_older_attempt_does_not_settle_a_newer_attempt() -> None:
    port = Port()
    delivered = []
    caller = caller_of(port, delivered)
    caller.send([Op("a", 1)])
    await async_until(lambda: port.calls)
    caller.send([Op("a", 2)])
    port.responder.put("peer", [Op("a", 1)])
    await async_until(lambda: delivered)
    assert caller.outstanding == 1
    await caller.close()


@in_virtual_time
async def test_after_an_outage_everything_outstanding_is_sent_again() -> None:
    port = Port()
    delivered = []
    lost = []
    caller = caller_of(port, delivered, lost)
    port.down = True
    caller.send([Op("a"), Op("b")])
    await async_until(lambda: lost)
    caller.send([Op("c")])
    port.down = False
    await async_until(lambda: {o.key for call in port.calls for o in call} >= {"a"})
    port.responder.put("peer", [Op("a")])
    await async_until(lambda: {o.key for call in port.calls for o in call} == {"a", "b", "c"})
    port.responder.put("peer", [Op("b"), Op("c")])
    await async_until(lambda: not caller.outstanding)
    assert len(lost) == 1
    await caller.close()


@in_virtual_time
async def test_results_for_an_unknown_caller_are_dropped() -> None:
    responder: BundlingServer[Op] = BundlingServer()
    responder.put("unknown", [Op("a")])
    responder.open("peer")
    responder.put("peer", [Op("b")])
    assert await responder.collect("peer") == [Op("b")]


@in_virtual_time
async def test_a_fenced_caller_is_released() -> None:
    responder: BundlingServer[Op] = BundlingServer()
    waiting = asyncio.create_task(responder.collect("peer"))
    await asyncio.sleep(0)
    responder.drop("peer")
    assert await waiting == []


@in_virtual_time
async def test_a_slow_operation_does_not_hold_the_others_back_after_an_outage() -> None:
    port = Port()
    delivered = []
    lost = []
    caller = caller_of(port, delivered, lost)
    caller.send([Op("slow")])
    await async_until(lambda: port.calls)
    port.down = True
    caller.send([Op("fast")])
    # The open call ends, and the next ones fail
    port.responder.drop("peer")
    await async_until(lambda: lost)
    port.down = False
    # The pending probe carries only the slow operation.
    await async_until(lambda: any(Op("fast") in call for call in port.calls))
    port.responder.put("peer", [Op("fast")])
    await async_until(lambda: delivered == [Op("fast")])
    await caller.close()


@in_virtual_time
async def test_callers_that_are_gone_are_forgotten(monkeypatch) -> None:
    monkeypatch.setattr(bundling, "LONG_POLL_S", 0.01)
    monkeypatch.setattr(bundling, "PEER_IDLE_S", 0.02)
    responder: BundlingServer[Op] = BundlingServer()
    for number in range(5):
        assert await responder.collect(f"client-{number}") == []
    await asyncio.sleep(0.05)
    responder.open("new")
    assert list(responder._peers) == ["new"]


@in_virtual_time
async def test_everything_is_resent_to_a_successor_that_answers() -> None:
    """The predecessor answered the open call and died, so no call has failed."""
    port = Port()
    delivered = []
    caller = caller_of(port, delivered)
    caller.send([Op("a"), Op("b")])
    await async_until(lambda: port.calls)
    predecessor = port.responder
    port.responder = BundlingServer()
    predecessor.put("peer", [Op("a")])
    await async_until(lambda: len(port.calls) == 3)
    assert port.calls == [[Op("a"), Op("b")], [], [Op("b")]]
    port.responder.put("peer", [Op("b")])
    await async_until(lambda: not caller.outstanding)
    assert delivered == [Op("a"), Op("b")]
    await caller.close()


@in_virtual_time
async def test_earlier_operations_are_resent_when_a_successor_answers_a_new_operation() -> None:
    port = Port()
    delivered = []
    caller = caller_of(port, delivered)
    caller.send([Op("a"), Op("b")])
    await async_until(lambda: port.calls)
    predecessor = port.responder
    port.responder = BundlingServer()
    caller.send([Op("c")])
    predecessor.put("peer", [Op("a")])
    await async_until(lambda: len(port.calls) == 2)
    port.responder.put("peer", [Op("c")])
    await async_until(lambda: len(port.calls) == 3)
    assert port.calls[1:] == [[Op("c")], [Op("b")]]
    await caller.close()


@in_virtual_time
async def test_everything_is_resent_to_a_server_that_has_forgotten_its_caller(monkeypatch) -> None:
    port = Port()
    delivered = []
    caller = caller_of(port, delivered)
    caller.send([Op("a"), Op("b")])
    await async_until(lambda: port.calls)
    port.responder.put("peer", [Op("a")])
    await async_until(lambda: len(port.calls) == 2)
    # Drop the client, as the server does after a long silence.
    port.responder.drop("peer")
    await async_until(lambda: [Op("b")] in port.calls)
    await caller.close()


@in_virtual_time
async def test_an_operation_is_resent_if_its_result_went_to_an_abandoned_call(monkeypatch) -> None:
    monkeypatch.setattr(bundling, "LONG_POLL_S", 0.01)
    port = Port()
    delivered = []
    lost = []
    caller = caller_of(port, delivered, lost)
    caller.send([Op("a")])
    await async_until(lambda: port.calls)
    # A call that failed long ago arrives now, and displaces the waiting call.
    abandoned = asyncio.create_task(port.responder.collect("peer"))
    await asyncio.sleep(0)
    port.responder.put("peer", [Op("a")])
    assert await abandoned == [Op("a")]
    await async_until(lambda: port.calls.count([Op("a")]) == 2)
    port.responder.put("peer", [Op("a")])
    await async_until(lambda: delivered)
    assert delivered == [Op("a")]
    assert lost == []
    assert caller.outstanding == 0
    await caller.close()


@in_virtual_time
async def test_a_result_in_an_overtaken_answer_is_not_treated_as_lost() -> None:
    port = Port()
    delivered = []
    arrives = asyncio.Event()
    call = port.call

    async def first_is_slow(payload: bytes) -> bytes:
        answer = await call(payload)
        if b"first" in answer:
            await arrives.wait()
        return answer

    port.call = first_is_slow
    caller = caller_of(port, delivered)
    for name in ("first", "second"):
        caller.send([Op(name)])
        await async_until(lambda name=name: [Op(name)] in port.calls)
        port.responder.put("peer", [Op(name)])
    await async_until(lambda: len(caller._calls) == 1)
    arrives.set()
    await async_until(lambda: not caller._calls)
    assert delivered == [Op("second"), Op("first")]
    assert port.calls == [[Op("first")], [Op("second")]]
    await caller.close()
