"""Chains and stalls from submit to outcome, with the real core, log and services."""

from __future__ import annotations

import pytest

from raytx.orchestrator.core.effects import ReplyTo
from raytx.wire.messages import Caution, Kind, Status
from unit.orchestrator.core.chain_bench import ChainBench, saga_of

COUNT = ["left: add a 1; get a", "right: get z"]
TWO_STEPS = saga_of("saga", "left", "right")
KINDS = ["flow", "saga"]


def behind_an_undecided(first: list[str], kind: str = "flow", **programs: list[str]) -> ChainBench:
    """Submit programs behind the transaction "first", whose second step is held back."""
    bench = ChainBench(TWO_STEPS)
    bench.hold("first", "s1")
    bench.submit(kind, first=first, **programs)
    return bench


def restarts(bench: ChainBench) -> int:
    return bench.core.executions.restarts.total()


@pytest.mark.parametrize("kind", KINDS)
def test_a_chain_waits_for_its_first_transaction_and_is_logged_in_one_append(kind) -> None:
    bench = behind_an_undecided(COUNT, kind, **{f"t{n}": COUNT for n in range(200)})
    assert bench.appends == []
    assert bench.outcomes == {}
    bench.release()
    assert list(map(len, bench.appends)) == [201]
    assert bench.said("t199") == [201, None]
    assert bench.state("left") == {"a": 201}
    assert bench.services["left"].calls == 201


def test_a_waiting_vote_is_reported_with_the_transaction_ahead() -> None:
    bench = behind_an_undecided(COUNT, second=COUNT)
    assert [
        (one.transaction, one.step, one.service, one.key, one.holder)
        for one in bench.core.lock_waits
    ] == [(bench.ids["second"], "s0", "left", None, bench.ids["first"])]


@pytest.mark.parametrize("kind", KINDS)
def test_an_abort_changes_the_results_behind_it_without_a_restart(kind) -> None:
    bench = behind_an_undecided(COUNT, kind, second=COUNT, third=COUNT)
    bench.cancel("first")
    assert [bench.said(key) for key in ("second", "third")] == [[1, None], [2, None]]
    assert restarts(bench) == 0


@pytest.mark.parametrize("kind", KINDS)
def test_a_request_that_rested_on_an_aborted_write_is_sent_again(kind) -> None:
    bench = behind_an_undecided(COUNT, kind, second=[COUNT[0], "right: put copy {0}"])
    bench.cancel("first")
    assert bench.state("right") == {"copy": 1}
    assert restarts(bench) == 1


@pytest.mark.parametrize(
    ("kind", "end", "said"),
    [(kind, *case) for kind in KINDS for case in (("release", "MISSING"), ("cancel", [None]))],
)
def test_a_refusal_waits_for_the_writes_that_caused_it(kind, end, said) -> None:
    bench = ChainBench(TWO_STEPS)
    bench.submit(seed=["left: put a 1"])
    bench.hold("first", "s1")
    bench.submit(kind, first=["left: del a", COUNT[1]], second=["left: need a", COUNT[1]])
    assert bench.said("second") is None
    bench.release() if end == "release" else bench.cancel("first")
    assert bench.said("second") == said


def test_a_flows_own_abort_counts_only_on_final_results() -> None:
    bench = behind_an_undecided(COUNT, second=["left: get a", "abort if 1"])
    bench.cancel("first")
    assert bench.said("second") == [None]


def test_an_abort_with_writes_meets_no_condition() -> None:
    bench = behind_an_undecided(["left: put a 7", "right: need z"], second=["left: get a"])
    bench.release()
    assert bench.said("first") == "MISSING"
    assert bench.said("second") == [None]


def test_a_refused_reader_meets_the_conditions_behind_it_at_once() -> None:
    bench = behind_an_undecided(["left: get a", "right: need z"], second=["left: put a 1"])
    bench.release()
    assert list(map(len, bench.appends)) == [2]


def test_a_vote_under_an_older_ticket_is_ignored() -> None:
    bench = ChainBench()
    seen = []
    bench.loses = lambda reply: bool(seen.append(reply))
    bench.holds = lambda command: command.step == "s1" and command.kind is Kind.PREPARE
    bench.submit(first=COUNT, second=COUNT)
    bench.run(bench.core.cancel(ReplyTo("first", 0), "first", "", bench.now_ms))
    old = next(reply for reply in seen if reply.after)
    bench.run(bench.core.receive([old], bench.now_ms))
    bench.release()
    assert bench.said("second") == [1, None]


def test_a_lost_new_vote_is_asked_for_again() -> None:
    bench = behind_an_undecided(COUNT, second=COUNT)
    bench.loses = lambda reply: reply.status is Status.YES
    bench.cancel("first")
    bench.loses = lambda _: False
    bench.wait(1_100)
    assert bench.said("second") == [1, None]


def test_the_log_refuses_a_decision_whose_predecessor_was_fenced() -> None:
    bench = behind_an_undecided(COUNT, second=COUNT)
    bench.stale = {"first"}
    bench.release()
    assert bench.log.tables.contents.transactions[bench.ids["second"]].decided is None
    assert restarts(bench) == 1


def test_a_cancel_stores_no_result_that_rests_on_an_undecided_transaction() -> None:
    bench = behind_an_undecided(COUNT, second=COUNT)
    bench.cancel("second")
    assert bench.appends[0][0].flow.answers == []


def test_a_provider_never_gets_a_request_that_rests_on_an_undecided_transaction() -> None:
    bench = behind_an_undecided(COUNT, second=["left: get a", "provider: book {0}"])
    bench.cancel("first")
    requests = [one.request for service, one in bench.sent if service == "provider" and one.request]
    assert len(requests) == 1
    assert b"book None" in requests[0]
    bench.submit(third=["left: get a", "provider: book {0}"])
    assert next(one for _, one in bench.sent[::-1] if one.execution and one.request).locks.caution


def test_a_saga_with_a_provider_after_its_locks_runs_alone() -> None:
    bench = ChainBench(saga_of("booking", "left", "provider"))
    bench.submit("booking", first=["left: get a", "provider: book"])
    assert bench.sent[0][1].locks.caution is Caution.ALONE


def test_a_transaction_leaves_the_chain_behind_a_slow_provider() -> None:
    bench = ChainBench()
    bench.hold("slow", "s1")
    second = ["left: add a 1; add b 1"]
    bench.submit(slow=["left: add a 1", "provider: book"], second=second, third=["left: add b 1"])
    bench.wait(100)
    assert bench.said("second") is None
    assert bench.said("third") == []


def test_a_wounded_transaction_gives_way_if_its_conditions_lead_to_a_waiter() -> None:
    bench = behind_an_undecided(
        ["left: add a 1", "right: add b 1"], second=["left: add a 1", "right: add b 1; get b"]
    )
    bench.release()
    assert bench.said("first") == []
    assert bench.said("second") == [2]
    assert restarts(bench) == 1


def test_a_flow_that_raises_on_half_a_transaction_runs_again_without_an_error() -> None:
    bench = behind_an_undecided(
        ["left: put a 1", "right: put a 1"],
        second=["left: get a", "right: get a", "raise unless equal"],
    )
    bench.release()
    assert bench.said("second") == [1, 1]
    assert bench.events == ["ran_again"]


@pytest.mark.parametrize("kind", KINDS)
def test_a_transaction_whose_handler_keeps_raising_lets_others_use_its_keys(kind) -> None:
    bench = ChainBench(TWO_STEPS)
    bench.submit(kind, broken=[COUNT[0], "right: del absent"])
    bench.submit(kind, fine=COUNT)
    bench.wait(100)
    assert bench.said("broken") is None
    assert bench.said("fine") == [1, None]
    bench.submit(fix=["right: put absent 1"])
    bench.wait(3_000)
    assert bench.said("broken") == [2]


def test_giving_way_does_not_reset_the_attempts_or_hide_the_error() -> None:
    bench = ChainBench()
    bench.submit(broken=[COUNT[0], "right: del absent"])
    for number in range(31):
        bench.submit(**{f"fine{number}": COUNT})
        bench.wait(1_000)
    outcome = bench.outcomes["broken"]
    assert outcome.code == "E_SERVICE_UNAVAILABLE"
    assert outcome.step == "s1"
    assert "KeyError" in outcome.message
    assert outcome.attempts > 10


def test_a_saga_that_waits_on_not_yet_lets_others_use_its_keys() -> None:
    bench = ChainBench(saga_of("job", "left", "provider", is_parallel=True))
    bench.submit("job", waiting=[COUNT[0], "provider: busy"])
    bench.submit("job", fine=[COUNT[0], "provider: print"])
    assert bench.said("waiting") is None
    assert bench.said("fine") == [1]


def test_a_transaction_whose_service_is_silent_lets_others_use_its_keys() -> None:
    bench = behind_an_undecided(COUNT, second=[COUNT[0]])
    bench.wait(2_500)
    assert bench.said("second") == [1]
    bench.release()
    bench.wait(2_500)
    assert bench.said("first") == [2, None]


def test_a_transaction_never_gives_way_after_it_has_called_a_provider() -> None:
    bench = ChainBench(saga_of("booking", "left", "provider"))
    bench.submit("booking", first=[COUNT[0], "provider: busy"])
    bench.submit(second=COUNT)
    bench.wait(1_000)
    assert bench.said("second") is None
    assert restarts(bench) == 0


def test_a_chain_continues_at_once_behind_a_flow_that_has_called_a_quick_provider() -> None:
    bench = ChainBench()
    bench.submit(first=["left: add a 1", "provider: book"], second=[COUNT[0]])
    # The first flow of its kind restarts, so that its votes are stored before the call.
    assert bench.said("second") == [2]
    assert restarts(bench) == 1


def test_a_transaction_leaves_the_chain_soon_after_the_one_ahead_calls_a_provider() -> None:
    bench = ChainBench()
    bench.hold("slow", "s1")
    slow = ["left: add a 1", "right: get z", "provider: busy"]
    bench.submit(slow=slow, second=["left: add a 1; add b 1"], third=["left: add b 1"])
    bench.release()
    bench.wait(100)
    assert bench.said("second") is None
    assert bench.said("third") == []


@pytest.mark.parametrize("kind", KINDS)
def test_a_prepare_says_whether_its_request_may_be_outdated_and_how_often_it_restarted(
    kind,
) -> None:
    bench = behind_an_undecided(COUNT, kind, second=[COUNT[0], "right: put copy {0}"])
    bench.cancel("first")
    assert [
        (one.step, one.locks.is_speculative, one.locks.restarts)
        for _, one in bench.sent
        if (one.transaction, one.kind) == (bench.ids["second"], Kind.PREPARE)
    ] == [("s0", False, 0), ("s1", True, 0), ("s0", False, 1), ("s1", True, 1)]


def test_a_decision_relies_only_on_decisions_that_are_not_durable_yet() -> None:
    bench = ChainBench()
    count = [COUNT[0]]
    bench.holds = lambda command: command.kind is Kind.COMMIT
    bench.submit(first=count, second=count)
    bench.submit(third=count)
    relied = [[txn for txn, _ in one.relies_on] for some in bench.appends for one in some]
    assert relied == [[], [bench.ids["first"]], []]


def test_a_builder_that_fails_on_the_changed_result_aborts_its_saga() -> None:
    second = ["left: get a", "right: put copy {0:d}"]
    bench = behind_an_undecided(COUNT, "saga", second=second)
    bench.cancel("first")
    assert bench.said("second") == "E_BUILDER_FAILED"
    assert bench.state("right") == {}


@pytest.mark.parametrize(("answer_ms", "expected"), [(0, 1), (2_000, 0)])
def test_a_chain_stays_together_while_its_service_has_a_long_queue(answer_ms, expected) -> None:
    bench = behind_an_undecided(["left: add a 1", "right: add b 1"], second=["left: add a 1"])
    bench.core._protocol.service_limits.services["left"].answer_ms = answer_ms
    bench.wait(1_500)
    assert restarts(bench) == expected
