"""A saga without a caller replaces a step whose request a rerun has changed."""

from itertools import count
from typing import override

import pytest

from raytx import RollbackOrder, Saga, Step
from raytx.definitions.definition import decode_plain, encode_plain
from raytx.shared_policy.call_budget import REPLACEMENTS_MAX
from raytx.wire.messages import ActKind, Kind, Status
from unit.orchestrator.core.flows.flow_bench import FlowBench, Number, _reply

STEPS = [
    Step(name="number", service="wallet", request=lambda context: context.input),
    Step(name="same", service="stock", request=lambda context: context.input, after=["number"]),
    Step(name="charge", service="stock", request=lambda c: c.results["number"], after=["number"]),
    Step(name="ship", service="post", request=lambda c: c.results["charge"], after=["charge"]),
]


class RenewalBench(FlowBench):
    """Each run takes a new number. Like a ledger, the services refuse a changed request."""

    def __init__(self, *, is_started=True, steps=STEPS, **options):
        self.numbers = count(1)
        self.requests = {}
        super().__init__(Saga(name="renewal", input=Number, steps=steps, **options))
        self.silent = {"ship"}
        self.submit("renewal", saga="renewal", start_ms=self.now_ms + 1 if is_started else 0)
        self.wait(1_000)

    def crash(self, *silent):
        self.silent = set(silent)
        self.sent = []
        self.restart()

    @property
    def outcome(self):
        number = self.lookup("renewal")
        return self.answers[number]

    @override
    def _serve(self, command):
        if command.kind is not Kind.PREPARE:
            return _reply(command, Status.ACK, result=self.requests.get(command.step, b""))
        if command.step == "number":
            self.requests["number"] = encode_plain({"n": next(self.numbers)})
        elif self.requests.setdefault(command.step, command.request) != command.request:
            return _reply(command, Status.NO, code="E_FINGERPRINT")
        return _reply(command, Status.YES, result=self.requests[command.step])


def test_the_step_and_its_successors_get_new_names_which_the_outcome_does_not_show():
    bench = RenewalBench()
    bench.crash()
    assert {one.step for one in bench.sent if not one.execution and one.kind is Kind.ROLLBACK} == {
        "charge",
        "ship",
    }
    assert set(bench.steps(Kind.COMMIT)) == {"number", "same", "charge.r1", "ship.r1"}
    results = {one.step: decode_plain(one.result)["n"] for one in bench.outcome.results}
    assert results == {"number": 3, "same": 1, "charge": 3, "ship": 3}


def test_parallel_steps_do_not_keep_making_each_other_stale():
    fees = [STEPS[2].renamed(name) for name in ("fee", "tax", "tip")]
    bench = RenewalBench(steps=[*STEPS, *fees])
    bench.crash()
    assert {"charge.r2", "fee.r1", "tax.r1", "tip.r1"} <= set(bench.steps(Kind.COMMIT))


def test_a_saga_with_a_caller_aborts_instead():
    bench = RenewalBench(is_started=False)
    bench.crash()
    assert bench.outcome.code == "E_FINGERPRINT"


def test_nothing_is_rolled_back_before_the_replacement_is_durable():
    bench = RenewalBench()
    bench.is_log_stopped = True
    bench.crash()
    assert set(bench.steps(Kind.ROLLBACK)) == {"number"}
    bench.start_log()
    assert "charge.r1" in bench.steps(Kind.COMMIT)


def test_a_successor_rolls_back_the_old_steps_and_the_new_ones():
    bench = RenewalBench()
    bench.crash("ship.r1")
    bench.crash("charge")
    assert bench.steps(Kind.PREPARE) == []
    bench.silent = set()
    bench.cancel("renewal")
    assert {"charge", "ship", "charge.r1", "ship.r1", "same"} <= set(bench.steps(Kind.ROLLBACK))


@pytest.mark.parametrize("is_cancelled", [False, True])
def test_rollbacks_keep_their_reversed_order(is_cancelled):
    bench = RenewalBench(rollback_order=RollbackOrder.REVERSED)
    bench.crash("ship")
    if is_cancelled:
        bench.cancel("renewal")
    assert "charge" not in bench.steps(Kind.ROLLBACK)
    bench.reply(
        next(one for one in bench.sent if (one.step, one.kind) == ("ship", Kind.ROLLBACK)),
        Status.ACK,
    )
    assert "charge" in bench.steps(Kind.ROLLBACK)


@pytest.mark.parametrize("crashes", [False, True])
def test_an_operator_can_resolve_the_rollback_for_which_the_saga_waits(crashes):
    def latest_rollback():
        return [one for one in bench.sent if (one.step, one.kind) == ("ship", Kind.ROLLBACK)][-1]

    bench = RenewalBench(rollback_order=RollbackOrder.REVERSED)
    bench.crash("ship", "ship.r1")
    bench.reply(latest_rollback(), Status.ERROR, code="E_KEY_FORGOTTEN", message="no luck")
    assert bench.said(bench.act(ActKind.RESOLVE, "ship", key="renewal")) == ("ACTED", "")
    assert "charge.r1" in bench.steps(Kind.PREPARE)
    if crashes:
        bench.crash("ship", "ship.r1")
    assert latest_rollback().resolved
    bench.reply(latest_rollback(), Status.ACK)
    assert bench.stored("renewal").resolved == []


def test_at_the_limit_only_an_operator_allows_a_further_replacement():
    bench = RenewalBench()
    for number in range(1, REPLACEMENTS_MAX + 2):
        bench.crash(f"ship.r{number}")
    assert bench.marks("renewal") == [("", "E_FINGERPRINT")]
    bench.silent = set()
    bench.act(ActKind.RETRY, key="renewal")
    assert f"charge.r{REPLACEMENTS_MAX + 1}" in bench.steps(Kind.COMMIT)
