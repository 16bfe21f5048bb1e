"""Work without a caller begins only as fast as the shard keeps up."""

from raytx.orchestrator.core.effects import ReplyTo
from raytx.orchestrator.core.load.pacing import PACE_FIRST
from raytx.wire.messages import Kind, Parent
from unit.orchestrator.core.bank_shard import Shard

ORIGIN = Parent("parent", "start")
OPEN_MAX = 4_096


def shard_with(count: int, **more) -> Shard:
    shard = Shard(OPEN_MAX)
    for _ in range(count):
        shard.submit("call", origin=ORIGIN, **more)
    return shard


def begun(shard: Shard) -> int:
    return len({one.command.transaction for one in shard.sent if one.command.kind is Kind.PREPARE})


def tick_late(shard: Shard, late_ms: int, times: int) -> None:
    for _ in range(times):
        shard.now_ms = shard.core.next_due_ms + late_ms
        shard.take(shard.core.tick(shard.now_ms))


def test_the_pace_rises_while_the_timer_is_on_time() -> None:
    shard = shard_with(400)
    assert begun(shard) == PACE_FIRST
    tick_late(shard, 0, times=30)
    assert begun(shard) == 400


def test_a_caller_begins_at_once_and_lowers_the_tolerance_for_delays() -> None:
    alone = shard_with(400)
    tick_late(alone, 30, times=12)
    shared = shard_with(400)
    shared.submit("call")
    assert begun(shared) == PACE_FIRST + 1
    tick_late(shared, 30, times=12)
    assert PACE_FIRST + 1 < begun(shared) < 20 < begun(alone)


def test_another_flow_does_not_wait_behind_a_backlog() -> None:
    shard = shard_with(2_000)
    assert shard.core.open_count < OPEN_MAX // 4
    shard.submit("look", origin=ORIGIN)
    assert len({one.command.operation for one in shard.sent}) == 2


def test_the_wait_uses_up_no_deadline() -> None:
    shard = shard_with(10, duration_ms=1_000)
    shard.now_ms = 5_000
    shard.take(shard.core.tick(shard.now_ms))
    shard.wait(200)
    last = shard.core._open.by_key["k10"]
    assert not last.is_paced
    assert last.deadline_ms >= 6_000


def test_a_cancel_ends_the_wait() -> None:
    shard = shard_with(10)
    shard.take(shard.core.cancel(ReplyTo("client", 99), "k10", "", 0))
    shard.wait(200)
    assert shard.told[99].code == "E_CANCELLED"
    assert begun(shard) == 9
