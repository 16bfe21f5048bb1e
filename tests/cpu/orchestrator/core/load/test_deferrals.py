"""Started transactions and ticks outlast trouble that would abort a client's transaction."""

from datetime import timedelta

import pytest

from raytx import Abort, RetryPolicy, Saga, Step, StepFailed
from raytx.definitions.definition import encode_plain
from raytx.limits import LOCK_MS_MAX
from raytx.orchestrator.core.policy.parking import FAULT_RETRY
from raytx.wire.log_messages import Pause, Pauses
from raytx.wire.messages import ActKind, Kind, Status, Tick
from raytx.wire.records import Staged, TransactionState
from unit.orchestrator.core.flows.flow_bench import DAY_MS, FlowBench, Number, add, flow_of, take

COMMITTED = TransactionState.COMMITTED
UNAVAILABLE = [("", "E_SERVICE_UNAVAILABLE")]
MINUTE_MS = 60_000


def as_flow(retry=None, **options):
    async def function(tx, _) -> None:
        await add(tx, name="lock")
        await take(tx, name="pay", prepare_retry=retry or RetryPolicy())

    return flow_of(function, **options)


def as_saga(retry=None, request=lambda context: context.input, **options):
    lock = Step(name="lock", service="wallet", operation="add", request=lambda c: c.input)
    pay = Step(
        name="pay",
        service="stock",
        operation="take",
        request=request,
        after=["lock"],
        compensation="undo",
        prepare_retry=retry or RetryPolicy(),
    )
    return Saga(name="order", input=Number, steps=[lock, pay], **options)


either = pytest.mark.parametrize("define", [as_flow, as_saga])


def tick(bench: FlowBench, key: str = "k", number: int = 1, **fields) -> int:
    return bench.submit(key, origin=Tick("nightly", bench.now_ms + number), **fields)


def started(saga, *, silent=(), failing=(), **fields) -> FlowBench:
    bench = FlowBench(saga)
    bench.silent = set(silent)
    bench.failing = set(failing)
    assert bench.said(tick(bench, **fields)) == ("ACCEPTED", "")
    return bench


def heal(bench: FlowBench) -> None:
    bench.silent = bench.failing = set()
    bench.tick(2 * MINUTE_MS)
    assert bench.stored().state == COMMITTED
    assert bench.marks() == []
    assert sum(step.startswith("pay") for step in bench.steps(Kind.COMMIT)) == 1


@either
@pytest.mark.parametrize(
    "options", [{}, {"deadline_ms": 500}, {"retry": RetryPolicy(attempts_max=2)}]
)
@pytest.mark.parametrize("step", ["lock", "pay"])
def test_an_outage_parks_the_work_until_the_service_is_back(define, options, step) -> None:
    bench = started(define(**options), silent=[step])
    bench.tick(10 * MINUTE_MS)
    assert bench.stored().decided is None
    assert bench.marks() == UNAVAILABLE
    assert "lock" in bench.steps(Kind.ROLLBACK)
    assert "pay" not in bench.steps(Kind.ROLLBACK)
    heal(bench)


@either
@pytest.mark.parametrize(
    ("status", "code"),
    [(Status.NO, "E_UNAVAILABLE"), (Status.NO, "E_DISK_FULL"), (Status.NOT_YET, "E_UNAVAILABLE")],
)
def test_a_providers_outage_or_a_full_disk_is_no_refusal(define, status, code) -> None:
    bench = started(define(deadline_ms=3_000), silent=["pay"])
    bench.reply(bench.sent[-1], status, code=code, retry_after_ms=10_000)
    bench.tick(3_500)
    assert bench.stored().decided is None
    assert bench.marks() == UNAVAILABLE
    heal(bench)


@pytest.mark.parametrize("falls_back", [False, True])
def test_a_flow_sees_an_outage_only_at_a_step_with_a_limit(falls_back) -> None:
    async def function(tx, _) -> None:
        try:
            await take(tx, name="pay", timeout=timedelta(minutes=1) if falls_back else None)
        except StepFailed:
            raise Abort("DECLINED") from None

    bench = started(flow_of(function), silent=["pay"])
    bench.reply(bench.sent[-1], Status.NO, code="E_UNAVAILABLE")
    decided = bench.stored().decided
    assert (decided and decided.code) == ("DECLINED" if falls_back else None)


@either
def test_the_same_outage_still_aborts_a_clients_transaction(define) -> None:
    bench = FlowBench(define())
    bench.silent = {"pay"}
    bench.submit()
    bench.tick(31_000)
    assert bench.stored().decided.code == "E_TIMEOUT"


@either
@pytest.mark.parametrize("before_ms", [0, 40_000])
@pytest.mark.parametrize("delay_ms", [0, 5_000])
def test_the_work_survives_a_stopped_deployment(define, before_ms, delay_ms) -> None:
    bench = FlowBench(define())
    bench.silent = {"pay"}
    tick(bench, start_ms=bench.now_ms + delay_ms if delay_ms else 0)
    bench.tick(delay_ms + 100 + before_ms)
    assert "pay" in bench.steps(Kind.PREPARE)
    bench.now_ms += 3 * DAY_MS
    bench.restart()
    heal(bench)


@either
def test_a_failing_handler_parks_the_work_and_its_attempts_keep_counting(define) -> None:
    bench = started(define(), failing=["pay"])
    bench.tick(5 * MINUTE_MS)
    assert bench.marks() == [("", "E_SERVICE_ERROR")]
    sent = [one for one in bench.sent if (one.step, one.kind) == ("pay", Kind.PREPARE)]
    assert [one.attempt for one in sent] == list(range(1, len(sent) + 1))
    assert all(one.may_park for one in sent)
    heal(bench)


@either
def test_a_pause_only_delays_the_work(define) -> None:
    bench = FlowBench(define(deadline_ms=2_000))
    tick(bench, start_ms=bench.now_ms + 1_000)
    bench.run(
        bench.core.pause(
            Pauses(1, [Pause(flow="", service="wallet", who="ann", reason="", at_ms=0)]),
            bench.now_ms,
        )
    )
    bench.tick(10 * MINUTE_MS)
    assert bench.sent == []
    assert bench.stored().decided is None
    assert bench.marks() == []
    bench.run(bench.core.pause(Pauses(2, []), bench.now_ms))
    heal(bench)


@either
def test_a_deadline_just_after_a_pause_does_not_park_the_work(define) -> None:
    bench = FlowBench(define(deadline_ms=300))
    tick(bench, start_ms=bench.now_ms + 1_000)
    bench.run(
        bench.core.pause(
            Pauses(1, [Pause(flow="", service="wallet", who="ann", reason="", at_ms=0)]),
            bench.now_ms,
        )
    )
    bench.tick(10_100)
    bench.run(bench.core.pause(Pauses(2, []), bench.now_ms))
    for _ in range(20):
        bench.tick(100)
        assert bench.marks() == []
    assert bench.stored().state == COMMITTED


async def broken(tx, _) -> None:
    raise KeyError("oops")


@pytest.mark.parametrize(
    ("saga", "fixed", "code"),
    [
        (flow_of(broken), as_flow(), "E_FLOW_FAILED"),
        (as_saga(request=lambda _: 1 / 0), as_saga(), "E_BUILDER_FAILED"),
    ],
)
def test_a_bad_release_parks_the_work_until_the_next_deploy(saga, fixed, code) -> None:
    bench = started(saga)
    bench.wait(2 * DAY_MS)
    assert bench.stored().decided is None
    assert bench.marks() == [("", code)]
    bench.restart(fixed)
    heal(bench)


@either
@pytest.mark.parametrize("restarts", [False, True])
def test_a_cancel_ends_parked_work_and_rolls_it_back(define, restarts) -> None:
    bench = started(define(), silent=["pay"])
    bench.tick(30_500)
    assert bench.marks() == UNAVAILABLE
    if restarts:
        bench.restart()
    bench.silent = set()
    bench.act(ActKind.CANCEL)
    assert bench.stored().decided.code == "E_CANCELLED"
    assert bench.marks() == []
    assert bench.stored().state is TransactionState.ABORTED
    assert "pay" in bench.steps(Kind.ROLLBACK)


@either
def test_a_refusal_ends_the_work(define) -> None:
    bench = started(define(), silent=["pay"])
    bench.reply(bench.sent[-1], Status.NO, code="DECLINED")
    assert bench.stored().decided.code == "DECLINED"


async def gives_up(tx, _) -> None:
    raise Abort("NO_NEED")


async def impatient(tx, _) -> None:
    await add(tx, name="pay", timeout=timedelta(seconds=5))


@pytest.mark.parametrize(("function", "code"), [(gives_up, "NO_NEED"), (impatient, "E_TIMEOUT")])
def test_an_abort_or_a_steps_own_timeout_ends_the_work(function, code) -> None:
    bench = started(flow_of(function), silent=["pay"])
    bench.tick(6_000)
    assert bench.stored().decided.code == code


@pytest.mark.parametrize(
    ("options", "ends"), [({}, False), ({"deadline_ms": 30_000}, True), ({"deadline_ms": 9}, True)]
)
def test_only_an_explicit_deadline_ends_polling(options, ends) -> None:
    async def function(tx, _) -> None:
        await take(tx, name="pay")

    bench = started(flow_of(function, **options), silent=["pay"])
    bench.reply(bench.sent[-1], Status.NOT_YET, retry_after_ms=2 * DAY_MS)
    bench.tick(10 * MINUTE_MS)
    if ends:
        assert bench.stored().decided.code == "E_TIMEOUT"
        return
    assert bench.stored().decided is None
    assert bench.marks() == []
    bench.tick(DAY_MS)
    assert bench.stored().decided is None
    assert bench.marks() == UNAVAILABLE
    heal(bench)


def test_a_stalled_log_neither_parks_a_flow_nor_repeats_its_stage() -> None:
    bench = started(as_flow(), silent=["lock"])
    bench.is_log_stopped = True
    bench.reply(bench.sent[-1], Status.YES, result=bench.sent[-1].request)
    bench.tick(3 * LOCK_MS_MAX)
    bench.silent = set()
    bench.start_log()
    assert sum(isinstance(one, Staged) for one in bench.records) == 1
    heal(bench)


def test_parked_work_cannot_fill_the_shard(monkeypatch) -> None:
    monkeypatch.setattr("raytx.orchestrator.core.load.pacing.PACE_FIRST", 64)
    bench = FlowBench(flow_of(broken), open_max=8)
    bench.other_flows = [as_flow(name="other")]
    bench.restart()
    said = [bench.said(tick(bench, str(number), number)) for number in range(1, 41)]
    assert said == [("ACCEPTED", "")] * 32 + [("REJECTED", "E_OVERLOADED")] * 8
    assert bench.said(bench.submit(saga="other")) == ("COMMITTED", "")


@either
def test_a_delay_does_not_count_as_latency(define) -> None:
    bench = FlowBench(define())
    tick(bench, start_ms=bench.now_ms + DAY_MS)
    bench.wait(DAY_MS)
    assert bench.stored().state is COMMITTED
    assert bench.core.counts.decided["order", ""].sum == 0


@either
def test_a_deadline_that_passes_while_the_work_waits_for_its_trial_aborts_nothing(
    define, monkeypatch
) -> None:
    monkeypatch.setattr("raytx.orchestrator.core.load.pacing.PACE_FIRST", 64)
    bench = FlowBench(define(), open_max=80)
    keys = [str(number) for number in range(1, 21)]
    bench.silent = {"lock"}
    for key in keys:
        tick(bench, key, int(key))
    for _ in range(5):
        bench.restart()
    bench.tick(MINUTE_MS)
    bench.silent = set()
    bench.tick(5 * MINUTE_MS)
    assert {bench.stored(key).state for key in keys} == {COMMITTED}


async def pays_what_it_read(tx, _) -> None:
    await take(tx, (await add(tx, name="lock")).n, name="pay")


@pytest.mark.parametrize("saga", [flow_of(pays_what_it_read), as_saga()])
def test_values_that_change_during_an_outage_replace_the_call(saga) -> None:
    bench = started(saga, silent=["pay"])
    bench.tick(30_500)
    bench.silent = {"lock", "pay"}
    bench.act(ActKind.RETRY)
    bench.reply(bench.sent[-1], Status.YES, result=encode_plain({"n": 2}))
    if saga.steps:
        bench.reply(bench.sent[-1], Status.NO, code="E_FINGERPRINT")
    assert bench.stored().decided is None
    assert bench.marks() != [("", "E_FINGERPRINT")]
    assert "pay" in bench.steps(Kind.ROLLBACK)
    bench.restart()
    heal(bench)


@either
def test_a_refusal_for_an_outage_parks_the_work_until_its_next_retry(define) -> None:
    bench = started(define(), silent=["pay"])
    pauses = []
    for _ in range(4):
        bench.reply(bench.sent[-1], Status.NO, code="E_UNAVAILABLE", message="down")
        assert bench.marks() == UNAVAILABLE
        assert bench.stored().parked[0].service == "stock"
        parked_ms = bench.now_ms
        while bench.sent[-1].step != "pay":
            bench.tick(100)
        pauses.append(bench.now_ms - parked_ms)
    delays = [FAULT_RETRY.backoff_ms + FAULT_RETRY.delay_ms(n, bench.id()) for n in (1, 2, 3, 4)]
    assert pauses == pytest.approx(delays, abs=100)
    assert [one.attempt for one in bench.sent if one.step == "pay"] == [1, 2, 3, 4, 5]
