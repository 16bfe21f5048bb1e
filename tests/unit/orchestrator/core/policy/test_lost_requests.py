"""A repeated submit that a loss may have taken is parked, and a wait for a lost event is held."""

from datetime import timedelta

import pytest

from raytx import Event, Service, State
from raytx.orchestrator.core.policy.lost_requests import HOLDS_WAITS_MS, RepeatFacts, lost_run_ms
from raytx.orchestrator.transaction_log import wake_queues
from raytx.orchestrator.wire.messages import ActKind, Kind
from raytx.orchestrator.wire.records import Act
from unit.orchestrator.core.flows.flow_bench import DAY_MS, FlowBench, Number, approval, flow_of
from unit.orchestrator.core.lost_commits import lose_commits

PARKED = [("", "E_FAILOVER")]
HELD = [["E_FAILOVER"]]
PROVIDER = {("stock", "take")}
HOUR = timedelta(hours=1)
LOSS_MS = 100 * DAY_MS
FACTS = RepeatFacts(
    aged_ms=LOSS_MS - 5_000,
    dated_ms=LOSS_MS - 5_000,
    serving_since_ms=LOSS_MS + 2_000,
    lost_since_ms=LOSS_MS - 9_000,
    loss_ms=LOSS_MS,
    last_commit_ms=0,
    watermark_ms=LOSS_MS - 7 * DAY_MS,
)
reminder = Event("reminder", Number)


class LocalStock(Service):
    """Has no after-commit step, so it is external only if a test says so."""

    name = "stock"

    def prepare_take(self, state: State, request: Number) -> Number: ...
    def commit_take(self, state: State, request: Number, result: Number) -> None: ...
    def rollback_take(self, state: State, request: Number, result: Number) -> None: ...


def bench_of(function, external=()) -> FlowBench:
    flow = flow_of(function, services=[LocalStock()], events=[approval, reminder])
    return FlowBench(flow, external=external)


def sent(after_loss_ms):
    return {"aged_ms": LOSS_MS + after_loss_ms, "dated_ms": LOSS_MS + after_loss_ms}


@pytest.mark.parametrize(
    ("changes", "is_in_doubt"),
    [
        pytest.param({}, True, id="sent before the loss"),
        pytest.param({"loss_ms": 0}, False, id="no open loss"),
        pytest.param(sent(1_999), True, id="the database's clock may be behind"),
        pytest.param(sent(2_000), False, id="first sent to this shard"),
        pytest.param({"aged_ms": LOSS_MS + 3_000}, True, id="delayed on its way"),
        pytest.param({"dated_ms": LOSS_MS + DAY_MS}, True, id="the client's clock is ahead"),
        pytest.param({"dated_ms": 1}, True, id="the client's clock is behind"),
        pytest.param({"last_commit_ms": LOSS_MS - 5_999}, True, id="before the last commit"),
        pytest.param({"last_commit_ms": LOSS_MS - 6_000}, False, id="during the outage"),
        pytest.param(
            sent(60_000) | {"serving_since_ms": LOSS_MS + DAY_MS}, False, id="a later restart"
        ),
        pytest.param(sent(-7 * DAY_MS), False, id="expired before the loss"),
        pytest.param({"watermark_ms": LOSS_MS}, True, id="lost keys do not expire"),
    ],
)
def test_a_repeat_is_in_doubt_only_if_a_lost_run_may_have_begun(changes, is_in_doubt) -> None:
    assert (0 < lost_run_ms(FACTS._replace(**changes)) < LOSS_MS) is is_in_doubt


async def pay(tx, _) -> None:
    await tx.step("stock.take", Number(), name="pay")


async def paid_in_time(tx, _) -> None:
    await tx.step("stock.take", Number(), name="hold")
    await tx.wait(approval, timeout=HOUR)


def after_loss(flow=pay, external=PROVIDER) -> FlowBench:
    return lose_commits(bench_of(flow, external=external))


def repeat(bench, **fields) -> int:
    return bench.submit(age_ms=500, **fields)


def close_loss(bench) -> None:
    act = Act("", ActKind.CLOSE_LOSS, who="ann", reason="", at_ms=1, loss_ms=bench.now_ms)
    assert bench.log.pause(act, bench.now_ms)
    bench.run(bench.core.pause(bench.log.pauses, bench.now_ms))


def test_a_repeat_is_parked_before_any_step_but_a_first_submit_runs() -> None:
    bench = after_loss()
    callers = [repeat(bench), repeat(bench)]
    assert bench.said(repeat(bench, n=2)) == ("REJECTED", "E_KEY_CONFLICT")
    bench.restart()
    bench.wait(DAY_MS)
    assert (bench.sent, bench.marks()) == ([], PARKED)
    assert [bench.said(caller) for caller in callers] == [None, None]
    assert bench.said(bench.submit("new")) == ("COMMITTED", "")


def test_a_repeat_runs_after_a_restart_and_after_the_loss_is_closed() -> None:
    restarted = bench_of(pay, external=PROVIDER)
    restarted.restart()
    closed = after_loss()
    close_loss(closed)
    for bench in (restarted, closed):
        assert bench.said(repeat(bench)) == ("COMMITTED", "")


def test_a_repeat_of_a_surviving_key_gets_its_outcome() -> None:
    bench = bench_of(pay, external=PROVIDER)
    bench.submit()
    assert bench.said(repeat(lose_commits(bench))) == ("COMMITTED", "")
    assert bench.steps(Kind.PREPARE) == []


@pytest.mark.parametrize("delay_ms", [0, 1], ids=["parked", "asleep"])
@pytest.mark.parametrize("served", [(), ("pay",)])
def test_the_retry_of_a_repeat_must_say_what_was_served(served, delay_ms) -> None:
    bench = after_loss()
    repeat(bench, start_ms=bench.now_ms + DAY_MS // 2 if delay_ms else 0)
    assert bench.said(bench.act(ActKind.RETRY)) == ("REJECTED", "E_INVALID_INPUT")
    assert bench.sent == []
    bench.act(ActKind.RETRY, served=served)
    bench.wait(DAY_MS // 2)
    assert bench.steps(Kind.COMMIT) == ["pay"]


@pytest.mark.parametrize("delay_ms", [0, 1], ids=["parked", "asleep"])
@pytest.mark.parametrize("served", [None, ("pay",)])
def test_a_repeat_of_an_earlier_releases_run_is_retried_only_if_nothing_was_served(
    served, delay_ms
):
    bench = after_loss()
    bench.core.repeats.upgraded_ms = bench.now_ms
    repeat(bench, start_ms=bench.now_ms + DAY_MS if delay_ms else 0)
    assert bench.said(bench.act(ActKind.RETRY, served=served)) == ("REJECTED", "E_INVALID_INPUT")
    assert bench.sent == []
    bench.act(ActKind.RETRY, served=())
    bench.wait(DAY_MS)
    assert bench.steps(Kind.COMMIT) == ["pay"]


def test_a_resolved_repeat_sends_nothing() -> None:
    bench = after_loss()
    caller = repeat(bench)
    bench.act(ActKind.RESOLVE)
    assert bench.said(caller)[0] == "ABORTED"
    assert bench.sent == []


def test_a_repeat_without_providers_runs() -> None:
    bench = after_loss(external=set())
    assert bench.said(repeat(bench)) == ("COMMITTED", "")


def test_a_checked_repeat_keeps_its_own_keys_through_a_second_loss() -> None:
    bench = after_loss(paid_in_time)
    repeat(bench)
    bench.act(ActKind.RETRY, served=())
    lose_commits(bench).signal()
    assert bench.marks() == PARKED
    bench.act(ActKind.RETRY, served=("hold",))
    assert bench.steps(Kind.COMMIT) == ["hold"]


def overdue(flow=paid_in_time, external=PROVIDER) -> FlowBench:
    bench = bench_of(flow, external=external)
    bench.submit()
    lose_commits(bench).wait(DAY_MS)
    assert bench.log.parked_codes() == HELD
    return bench


@pytest.mark.parametrize("external", [PROVIDER, set()], ids=["provider", "no provider"])
def test_a_held_flow_completes_with_its_event(external) -> None:
    bench = overdue(external=external)
    assert bench.said(bench.lookup()) == ("WAITING", "")
    answers = [bench.said(bench.signal()) for _ in range(2)]
    assert answers[0] == answers[1]
    assert answers[0][0] != "REJECTED"
    if external:
        assert bench.marks() == PARKED
        bench.act(ActKind.RETRY, served=())
    assert bench.steps(Kind.COMMIT) == ["hold"]
    assert bench.log.parked_codes() == []


@pytest.mark.parametrize("external", [PROVIDER, set()], ids=["provider", "no provider"])
@pytest.mark.parametrize(
    "answer",
    [
        lambda bench: bench.act(ActKind.RETRY, served=()),
        lambda bench: bench.act(ActKind.CANCEL),
        close_loss,
    ],
    ids=["not served", "cancel", "close"],
)
def test_an_operators_answer_ends_the_hold(answer, external) -> None:
    bench = overdue(external=external)
    answer(bench)
    bench.wait(1)
    assert bench.steps(Kind.ROLLBACK) == ["hold"]
    assert bench.log.parked_codes() == []


@pytest.mark.parametrize(
    "trouble",
    [
        FlowBench.restart,
        lose_commits,
        lambda bench: bench.act(ActKind.RETRY),
        lambda bench: bench.act(ActKind.RESOLVE),
        lambda bench: bench.signal(event="reminder"),
    ],
    ids=["restart", "second loss", "plain retry", "resolve", "another event"],
)
def test_nothing_else_lets_a_held_wait_time_out(trouble) -> None:
    bench = overdue(external=set())
    trouble(bench)
    bench.wait(DAY_MS)
    assert bench.log.parked_codes() == HELD
    bench.signal()
    assert bench.steps(Kind.COMMIT) == ["hold"]


def test_a_later_wait_gets_its_whole_timeout_and_is_held_too() -> None:
    async def flow(tx, number) -> None:
        await paid_in_time(tx, number)
        await tx.wait(reminder, timeout=HOUR)

    bench = overdue(flow, external=set())
    bench.signal()
    assert bench.stored().flow.wake_ms == bench.now_ms + 3_600_000
    bench.wait(DAY_MS)
    assert bench.log.parked_codes() == HELD


def test_a_wait_that_begins_long_after_the_loss_is_not_held() -> None:
    async def flow(tx, number) -> None:
        await tx.sleep(24 * HOUR)
        await paid_in_time(tx, number)

    bench = bench_of(flow)
    bench.submit()
    lose_commits(bench).wait(HOLDS_WAITS_MS)
    bench.wait(DAY_MS)
    assert bench.steps(Kind.ROLLBACK) == ["hold"]


def test_a_surviving_event_needs_no_hold() -> None:
    async def flow(tx, number) -> None:
        await tx.sleep(HOUR)
        await paid_in_time(tx, number)

    bench = bench_of(flow)
    bench.submit()
    bench.signal()
    lose_commits(bench).wait(DAY_MS)
    bench.wait(1)
    assert bench.steps(Kind.COMMIT) == ["hold"]


def test_new_flows_time_out_behind_many_held_ones(monkeypatch) -> None:
    monkeypatch.setattr(wake_queues, "KEPT_MAX", 4)
    monkeypatch.setattr(wake_queues, "PAGE_ROWS", 4)
    bench = bench_of(paid_in_time)
    for number in range(100):
        bench.submit(f"old{number}")
    lose_commits(bench).submit("new")
    bench.wait(DAY_MS)
    bench.wait(1_000)
    assert bench.stored("new").ended_ms
    assert bench.log.parked_codes() == HELD * 100
    close_loss(bench)
    bench.wait(1)
    bench.tick(5_000)
    assert len(bench.steps(Kind.ROLLBACK)) == 101
