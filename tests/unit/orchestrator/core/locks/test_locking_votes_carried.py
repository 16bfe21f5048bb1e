"""Votes that travel to the log with the decision, and transactions that start before Begun."""

from contextlib import suppress
from datetime import timedelta

import pytest

from raytx import Flow, StepError, Tx
from raytx.actors.runtime.rounds.round_runner import run_round
from raytx.actors.runtime.steps.ledger import Retention
from raytx.limits import CARRIED_BYTES_MAX
from raytx.orchestrator.core.commit.inquiries import answer_unknown
from raytx.orchestrator.core.effects import ReplyTo
from raytx.orchestrator.core.policy.isolation import RESTARTS_BEFORE_STRICT
from raytx.wire.log_messages import AppendStatus, RedoRequest
from raytx.wire.messages import Caution, Inquiry, Kind, OutcomeStatus, Until
from raytx.wire.records import Begun, Staged
from unit.actors import scripted_services
from unit.actors.scripted_services import NOW_MS, Script, Seen, txn
from unit.orchestrator.core.chain_bench import ChainBench, Left, Program, Provider, Right, saga_of

ORDER = ["left: add a 1; take q 1", "right: add b 2"]


def stocked(*sagas) -> ChainBench:
    bench = ChainBench(*sagas)
    bench.submit(seed=["left: put q 5"])
    bench.wait(300)
    bench.sent.clear()
    return bench


def prepares(bench, key):
    mine = (one for _, one in bench.sent if one.transaction == bench.ids[key])
    return [(one.step, one.locks.caution) for one in mine if one.kind is Kind.PREPARE]


def test_the_log_keeps_the_votes_until_the_services_have_acknowledged():
    bench = stocked()
    bench.holds = lambda command: command.kind is Kind.COMMIT
    bench.submit(order=ORDER)
    assert [bench.stores[name].lock_rows() for name in ("left", "right")] == [[], []]
    assert [txn for txn, _ in bench.log.tables.vote_rows()] == [bench.ids["order"]]
    bench.release()
    assert bench.said("order") == []
    assert len(bench.log.tables.vote_rows()) == 1
    bench.wait(300)
    assert bench.log.tables.vote_rows() == []


def test_a_restarted_service_redoes_each_commit_once_and_in_order():
    bench = stocked()
    bench.submit(first=ORDER)
    bench.holds = lambda command: command.kind is Kind.COMMIT
    bench.submit(second=ORDER, third=["left: add a 10"])
    bench.restart("left")
    assert bench.state("left") == {"a": 12, "q": 3}
    bench.restart("left")
    bench.release()
    assert bench.state("left") == {"a": 12, "q": 3}
    assert bench.said("second") == []


def test_a_redo_ends_the_hold_that_its_votes_have_resumed():
    bench = stocked()
    bench.holds = lambda command: command.kind is Kind.COMMIT
    bench.submit(order=[ORDER[0], "provider: pay", ORDER[1]])
    bench.restart("left")
    assert bench.state("left") == {"a": 1, "q": 4}
    assert bench.stores["left"].lock_rows() == []


@pytest.mark.parametrize("last", ["right: get z", "right: need z"], ids=["commit", "refusal"])
def test_the_log_refuses_a_decision_on_the_votes_of_a_replaced_service(last):
    bench = stocked()
    bench.holds = lambda command: command.step == "s1"
    bench.submit(order=["left: get a", last])
    bench.restart("left")
    bench.submit(other=["left: put a 7"])
    bench.release()
    assert prepares(bench, "order")[-2:] == [("s0", Caution.ALONE), ("s1", Caution.ALONE)]
    assert bench.said("order") == ([7, None] if "get" in last else "MISSING")


def test_a_stored_decision_stands_although_its_service_is_replaced():
    bench = stocked()
    bench.holds = lambda command: command.kind is Kind.COMMIT
    bench.submit(order=ORDER)
    bench.restart("left")
    (result,) = bench.store_in_log(bench.appends[-1])
    assert result.status is AppendStatus.STORED


def test_an_older_epoch_does_not_replace_a_newer_one():
    bench = stocked()
    bench.restart("left")
    bench.log.redo(RedoRequest("left", 1))
    bench.submit(order=ORDER)
    assert prepares(bench, "order") == [("s0", Caution.NONE), ("s1", Caution.NONE)]


def test_votes_are_stored_before_a_provider_is_called():
    bench = stocked()
    bench.submit(order=[ORDER[0], "provider: busy"])
    assert [lock.row.step for lock in bench.stores["left"].lock_rows()] == ["s0"]


@pytest.mark.parametrize("size", [CARRIED_BYTES_MAX // 2, CARRIED_BYTES_MAX])
def test_votes_that_are_too_large_for_the_log_are_stored(size):
    bench = stocked()
    bench.submit(order=[f"left: fill a {size}", f"right: fill b {size}"])
    assert bench.said("order") == []
    assert bench.appends[-1][0].votes == ()


def test_a_flow_that_fails_on_carried_votes_first_runs_again_on_stored_ones():
    bench = stocked()
    bench.holds = lambda command: command.step == "s1"
    bench.submit(order=["left: get a", "right: get b", "raise unless equal"])
    bench.restart("left")
    bench.holds = lambda _: False
    bench.submit(other=["left: put a 7", "right: put b 7"])
    bench.release()
    assert bench.said("order") == [7, 7]
    assert bench.events.count("flow_failed") == 0


def test_carried_votes_survive_a_round_that_is_repeated_on_a_full_disk():
    bench = stocked()
    bench.holds = lambda command: command.kind is Kind.COMMIT
    bench.submit(first=ORDER, second=ORDER)
    bench.runners["left"].reload()
    run_round(bench.runners["left"], bench.stores["left"], [], Retention(), NOW_MS)
    bench.release()
    assert bench.state("left") == {"a": 2, "q": 3}


@pytest.mark.parametrize(("is_carried", "is_released"), [(True, True), (False, False)])
def test_only_a_carried_vote_that_the_log_does_not_know_is_released(is_carried, is_released):
    inquiry = Inquiry(txn(1), "s", 1, execution=5, is_carried=is_carried)
    assert (answer_unknown(inquiry, 1, 0) is not None) is is_released


def early(*sagas) -> ChainBench:
    bench = stocked(*sagas)
    bench.core.early_from_ms = 0
    return bench


@pytest.mark.parametrize("kind", ["flow", "saga"])
def test_an_order_waits_for_one_append(kind):
    bench = early(saga_of("saga", "left", "right"))
    appends = bench.append_count
    bench.submit(kind, order=ORDER)
    assert bench.said("order") == []
    assert bench.append_count - appends == 1


def test_nothing_is_stored_before_begun():
    bench = early(saga_of("mixed", "left", "provider", is_parallel=True))
    bench.on_command = lambda command: assert_begun_unless_carried(bench, command)
    bench.submit(flow=[ORDER[0], "provider: pay"])
    bench.submit("mixed", other=[ORDER[0], "provider: pay"])
    assert bench.said("flow") == []
    assert bench.said("other") == []


def assert_begun_unless_carried(bench, command):
    if command.locks.caution or not command.execution:
        assert bench.log.tables.stored([command.transaction])


def with_fallbacks(attempts: int) -> Flow:
    """Return a flow that gives its stock steps 100 ms each, and pays whether or not they work."""

    async def run(tx: Tx, _: Program) -> None:
        script = Script(lines=["add a 1"])
        timeout = timedelta(milliseconds=100)
        for number in range(attempts):
            with suppress(StepError):
                await tx.step("left.run", script, name=f"s{number}", timeout=timeout)
        await tx.step("provider.run", Script(lines=["pay"]), name="pay")

    return Flow(name="fallbacks", input=Program, run=run, services=[Left(), Provider()])


def test_a_step_does_not_time_out_while_it_waits_for_begun():
    bench = early(with_fallbacks(1))
    bench.is_log_slow = True
    bench.submit("fallbacks", order=[])
    bench.wait(500)
    bench.let_log_catch_up()
    assert bench.said("order") == []
    assert bench.state("left") == {"a": 1, "q": 5}


def test_a_step_that_has_failed_once_does_not_time_out_while_it_waits_for_begun(monkeypatch):
    async def run(tx: Tx, _: Program) -> None:
        too_large = Script(lines=[f"fill a {CARRIED_BYTES_MAX}"])
        await tx.gather(
            tx.step("right.run", Script(lines=["fail"]), name="r", timeout=timedelta(seconds=2)),
            tx.step("left.run", too_large, name="l"),
        )

    def run_script(_state, request: Script) -> Seen:
        if request.lines == ["fail"] and errors:
            raise errors.pop()
        return Seen(values=[]) if request.lines == ["fail"] else real(_state, request)

    errors = [OSError("once")]
    real = scripted_services.run_script
    monkeypatch.setattr(scripted_services, "run_script", run_script)
    bench = early(Flow(name="both", input=Program, run=run, services=[Left(), Right()]))
    bench.is_log_slow = True
    bench.submit("both", order=[])
    bench.wait(2_950)
    bench.hold("order", "r")
    bench.let_log_catch_up()
    bench.wait(1_200)
    bench.release()
    assert errors == []
    assert bench.said("order") == []


def test_a_cancel_does_not_wait_for_begun():
    bench = early()
    bench.is_log_slow = True
    bench.holds = lambda _: True
    bench.submit(order=ORDER)
    bench.run(bench.core.cancel(ReplyTo("cancel", 0), "order", "", bench.now_ms))
    bench.release()
    bench.let_log_catch_up()
    assert bench.said("cancel") == "E_CANCELLED"
    assert bench.said("order") == "E_CANCELLED"


def test_a_stage_that_is_proposed_before_begun_is_stored_is_proposed_once():
    bench = early(with_fallbacks(RESTARTS_BEFORE_STRICT))
    bench.is_log_slow = True
    bench.holds = lambda command: command.execution > 0
    bench.submit("fallbacks", order=[])
    bench.wait(2_000)
    assert [type(record) for record in bench.unappended] == [Begun, Staged]
    bench.let_log_catch_up()
    assert bench.said("order") == []
    assert bench.state("left") == {"q": 5}


def test_a_repeated_key_gets_the_first_outcome_and_changes_nothing():
    bench = early()
    bench.submit(order=ORDER)
    bench.wait(300)
    first = bench.outcomes.pop("order")
    bench.submit(order=ORDER)
    bench.wait(300)
    assert (bench.outcomes["order"].transaction, bench.state("right")) == (
        first.transaction,
        {"b": 2},
    )
    assert [runner.locks.entries for runner in map(bench.runners.get, ("left", "right"))] == [
        {},
        {},
    ]
    bench.submit(order=ORDER)
    assert prepares(bench, "order") == []


def test_a_caller_that_joins_an_early_transaction_does_not_wait_for_its_votes():
    bench = early()
    bench.holds = lambda _: True
    bench.submit(order=ORDER)
    assert [type(record) for record in bench.unappended] == [Begun]
    bench.run(bench.core.cancel(ReplyTo("order", 0), "order", "", bench.now_ms))
    bench.release()
    assert bench.said("order") == "E_CANCELLED"


def test_an_early_transaction_is_not_accepted_before_its_begun_is_stored():
    bench = early()
    bench.holds = lambda _: True
    bench.submit(order=ORDER)
    bench.stale.add("order")
    caller = ReplyTo("other", 0)
    bench.run(bench.core.lookup(caller, "order", "", bench.now_ms, until=Until.ACCEPTED))
    assert bench.outcomes["other"].status is OutcomeStatus.RETRY
