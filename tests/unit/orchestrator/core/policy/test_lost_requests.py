"""No submit that may repeat a lost one runs blindly, and a wait for a lost event is held."""

from datetime import timedelta

import pytest
from msgspec.structs import replace

from raytx import Event, Service, State
from raytx.orchestrator.core.policy.lost_requests import HOLDS_WAITS_MS, has_other_keys
from raytx.orchestrator.transaction_log import store, wake_queues
from raytx.orchestrator.transaction_log.lost_orders import LostOrders
from raytx.storage.place import Loss
from raytx.storage.restores import MARKS_SINCE_MS
from raytx.wire.identities import former_identity, order_mark
from raytx.wire.log_messages import LostOrdersRequest
from raytx.wire.messages import ActKind, Kind
from raytx.wire.records import Act
from unit.orchestrator.core.flows.flow_bench import DAY_MS, FlowBench, Number, approval, flow_of
from unit.orchestrator.core.lost_commits import lose_commits

KEY = "k"
PARKED = [("", "E_FAILOVER")]
HELD = [["E_FAILOVER"]]
PROVIDER = {("stock", "take")}
HOUR = timedelta(hours=1)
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


async def pay(tx, _) -> None:
    await tx.step("stock.take", Number(), name="pay")


async def paid_in_time(tx, _) -> None:
    await tx.step("stock.take", Number(), name="hold")
    await tx.wait(approval, timeout=HOUR)


def held(flow=pay, external=PROVIDER, bench=None) -> FlowBench:
    """Lose commits, without a process that could list the lost orders."""
    bench = lose_commits(bench or bench_of(flow, external=external))
    loss_ms = bench.log.tables.loss_ms
    bench.log.losses += (Loss(loss_ms, loss_ms - 1_000, 0, 0, is_counted=False),)
    bench.restart()
    return bench


def act_on_loss(bench, kind, loss_ms=0) -> bool:
    act = Act("", kind, who="ann", reason="", at_ms=1, loss_ms=loss_ms or bench.now_ms)
    has_changed = bench.log.pause(act, bench.now_ms)
    bench.run(bench.core.pause(bench.log.pauses, bench.now_ms))
    return has_changed


def after_loss(flow=pay, external=PROVIDER) -> FlowBench:
    """Lose the order with the bench's usual key, and list it."""
    bench = held(flow, external)
    assert bench.log.list_lost_orders(LostOrdersRequest(marks=[], keys=[KEY])) == 1
    assert act_on_loss(bench, ActKind.LIST_LOST_ORDERS)
    return bench


def repeat(bench, **fields) -> int:
    return bench.submit(KEY, **fields)


def close_loss(bench) -> None:
    assert act_on_loss(bench, ActKind.CLOSE_LOSS)


@pytest.mark.parametrize("delay_ms", [0, 1], ids=["submit", "start"])
@pytest.mark.parametrize(
    "kind", [ActKind.LIST_LOST_ORDERS, ActKind.RESUME_SALES, ActKind.CLOSE_LOSS]
)
def test_a_held_submit_stores_nothing_and_runs_once_sales_resume(kind, delay_ms) -> None:
    bench = held()
    records = bench.log.last_record
    start_ms = delay_ms and bench.now_ms + delay_ms
    assert bench.said(repeat(bench, start_ms=start_ms)) == ("REJECTED", "E_SALES_HELD")
    assert (bench.log.last_record, bench.sent) == (records, [])
    assert act_on_loss(bench, kind)
    assert not bench.core.repeats.holds_sales
    bench.restart()
    repeat(bench, start_ms=start_ms)
    bench.wait(1_000)
    assert bench.steps(Kind.COMMIT) == ["pay"]


def test_a_later_loss_holds_sales_again() -> None:
    bench = after_loss()
    seen_ms = bench.log.tables.loss_ms
    held(bench=bench)
    assert not act_on_loss(bench, ActKind.RESUME_SALES, loss_ms=seen_ms)
    assert bench.said(bench.submit("new")) == ("REJECTED", "E_SALES_HELD")


@pytest.mark.parametrize("has_run_since", [True, False])
def test_an_upgrade_holds_sales_only_if_the_former_release_has_not_run_since_the_loss(
    monkeypatch, has_run_since
) -> None:
    with monkeypatch.context() as former_release:
        former_release.setattr(store, "missing_times", lambda *_, **__: ())
        bench = bench_of(pay, external=PROVIDER)
        bench.log.start_from_backup(bench.now_ms - 1, bench.now_ms)
        bench.log.losses = (Loss(bench.now_ms, bench.now_ms - 1, 0, 0, is_counted=False),)
        if has_run_since:
            bench.restart()
    for _ in range(2):
        bench.restart()
        assert bench.core.repeats.holds_sales is not has_run_since


def test_an_app_without_providers_holds_nothing() -> None:
    bench = held(external=set())
    assert not bench.core.repeats.holds_sales
    assert bench.said(repeat(bench)) == ("COMMITTED", "")
    assert not bench.stored().begun.due_ms


def test_a_repeat_is_parked_before_any_step_but_a_first_submit_runs() -> None:
    bench = after_loss()
    callers = [repeat(bench), repeat(bench)]
    assert bench.said(repeat(bench, n=2)) == ("REJECTED", "E_KEY_CONFLICT")
    bench.restart()
    bench.wait(DAY_MS)
    assert (bench.sent, bench.marks()) == ([], PARKED)
    assert [bench.said(caller) for caller in callers] == [None, None]
    assert bench.said(bench.submit("new")) == ("COMMITTED", "")


@pytest.mark.parametrize("n", [1, 2], ids=["same input", "another input"])
def test_the_reference_of_a_lost_run_parks_its_repeat(n) -> None:
    bench = held()
    lost = bench_of(pay, external=PROVIDER)
    lost.core.repeats.deployment = bench.core.repeats.deployment
    repeat(lost, n=1)
    identity = lost.stored().begun.identity
    bench.log.list_lost_orders(LostOrdersRequest([order_mark(f"{identity}-pay.r1")], keys=[]))
    act_on_loss(bench, ActKind.LIST_LOST_ORDERS)
    repeat(bench, n=n)
    assert (bench.sent, bench.marks()) == ([], PARKED)
    assert (bench.stored().begun.identity == identity) is (n == 1)


def test_a_lost_order_of_the_former_release_keeps_its_references() -> None:
    bench = held()
    bench.log._upgrade_times[MARKS_SINCE_MS] = bench.now_ms
    lost = bench_of(pay, external=PROVIDER)
    repeat(lost)
    former = former_identity(bench.log.tables.uuid, KEY, lost.stored().begun.fingerprint)
    bench.log.list_lost_orders(LostOrdersRequest([order_mark(f"{former}-pay")], keys=[]))
    act_on_loss(bench, ActKind.LIST_LOST_ORDERS)
    repeat(bench)
    assert (bench.marks(), bench.stored().begun.identity) == (PARKED, former)


def test_a_listed_order_is_refused_after_the_close() -> None:
    bench = after_loss()
    close_loss(bench)
    lose_commits(bench)
    close_loss(bench)
    assert bench.said(repeat(bench, n=2)) == ("REJECTED", "E_KEY_LOST")
    assert bench.sent == []
    assert bench.said(bench.submit("new")) == ("COMMITTED", "")


def test_a_repeat_of_a_surviving_key_gets_its_outcome() -> None:
    bench = bench_of(pay, external=PROVIDER)
    bench.submit()
    assert bench.said(repeat(held(bench=bench))) == ("COMMITTED", "")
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


def test_nobody_knows_the_references_of_an_unlisted_order_from_before_the_upgrade() -> None:
    bench = bench_of(pay, external=PROVIDER)
    repeat(bench)
    begun = bench.stored().begun
    lost_orders = LostOrders(read_marks=set, deployment="", marks_since_ms=10)
    doubted = [lost_orders.in_doubt(begun, due_ms) for due_ms in (9, 10)]
    assert [has_other_keys(replace(bench.stored(), begun=one)) for one in doubted] == [True, False]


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
