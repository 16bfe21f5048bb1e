"""The figures of a recovery, from histories whose right values are known."""

from itertools import count

import pytest

from raytx.loadgen.clients.ended_orders import EndedOrder
from raytx.loadgen.results.fault_results import chaos_result, fault_rows, measure_faults
from raytx.loadgen.timeline.injector import Injection
from raytx.loadgen.timeline.schedule import parse_timeline
from raytx.loadgen.workloads.workload import Answer
from raytx.wire.ids import partition_of_key

CALM = [(at_s, at_s + 0.1) for at_s in range(10)]


def order(began_s, ended_s, answer=Answer.COMMITTED, code="", shard=0):
    key = next(key for key in map(str, count()) if partition_of_key(key) % 2 == shard)
    return EndedOrder(key, "buy", began_s, ended_s, answer, code)


def measure(text, *orders, strikes=1, **values):
    (fault,) = parse_timeline([text])
    ended = [order(*one) for one in (*CALM, *orders)]
    (result,) = measure_faults([Injection(fault, fault, strikes, **values)], ended, shards=2)
    return result


def test_the_times_count_from_the_end_and_the_aborts_until_the_backlog_has_gone():
    result = measure(
        "10..20:partition=payment",
        (5, 6, Answer.ABORTED, "BEFORE"),
        (11, 16, Answer.ABORTED, "E_TIMEOUT"),
        (12, 22, Answer.ABORTED, "E_TIMEOUT"),
        (15, 15, Answer.REJECTED, "E_UNAVAILABLE"),
        (18, 20.5),
        (19, 23),
        (24, 25, Answer.ABORTED, "AFTER"),
    )
    assert (result.first_commit_s, result.backlog_gone_s) == (0.5, 3)
    assert result.aborted_by_code == {"E_TIMEOUT": 2}
    assert result.rejected_by_code == {"E_UNAVAILABLE": 1}
    assert result.failure == ""


def test_a_queue_of_later_orders_is_still_a_backlog():
    later = [(20.5, 24), (20.6, 25), (20.7, 26)]
    assert measure("10..20:freeze=log", (19, 21), *later).backlog_gone_s == 5


def test_an_outcome_that_was_on_its_way_does_not_prove_a_recovery_from_a_kill():
    result = measure("10:kill=log", (9.99, 10.001), (10.01, 10.02), (10.5, 12), (11, 12.5))
    assert (result.first_commit_s, result.backlog_gone_s) == (2, 2.5)


def test_an_earlier_order_proves_a_recovery_once_the_successor_serves():
    result = measure("10:kill=log", (9, 10.2), (9.5, 11.5), (10.5, 40), replaced_s=11)
    assert result.first_commit_s == 1.5


def test_only_the_orders_of_a_shard_prove_its_recovery():
    other_shard = (10.2, 10.3, Answer.COMMITTED, "", 1)
    assert measure("10:kill=shard-0", other_shard, (10.5, 12)).first_commit_s == 2
    assert measure("10:kill=shard-1", other_shard, (10.5, 12)).first_commit_s == pytest.approx(0.3)


def test_a_deployment_that_never_answers_again_fails_the_run():
    result = measure("10:kill=log", (9.99, 10.001), (11, 131, Answer.UNKNOWN, "E_PENDING"))
    assert result.first_commit_s is None
    assert "no order got an outcome after the fault 10s:kill=log" in result.failure
    assert chaos_result(1, [result])["failures"] == [result.failure]


def test_a_backlog_with_an_unanswered_order_has_not_gone():
    result = measure("10..20:freeze=log", (15, 135, Answer.UNKNOWN, "E_PENDING"), (19, 21))
    assert (result.first_commit_s, result.backlog_gone_s) == (1, None)


def test_a_fault_without_a_strike_fails_the_run_and_has_no_figures():
    result = measure("10..20:payment.hang=0.1", (19, 21), strikes=0)
    assert "10s..20s:payment.hang=0.1 did not strike" in result.failure
    assert result.first_commit_s is None


def test_random_faults_of_which_none_has_struck_fail_the_run():
    assert "before any fault struck" in chaos_result(1, [])["failures"][0]


def test_a_fault_whose_strikes_cannot_be_counted_is_not_said_to_have_missed():
    (fault,) = parse_timeline(["10..20:partition=log"])
    injection = Injection(fault, actual=fault, problem="no actor answers")
    (result,) = measure_faults([injection], [], shards=1)
    assert result.failure.endswith("began, but its strikes cannot be counted: no actor answers")
    assert fault_rows([result])[0]["first commit"] == "no strike seen"
