"""A keyword of `tx.step` that could be meant for the handler is refused, unless it is logged."""

from datetime import timedelta

import pytest

from raytx import RetryPolicy, Service, State
from raytx.definitions.asked import Asked
from unit.orchestrator.core.flows.flow_bench import FlowBench, approval, flow_of


class Plans(Service):
    name = "plans"

    def prepare_assign(self, state: State, who: str, name: str = "", timeout: int = 1) -> None: ...

    def commit_assign(self, state: State, result: None) -> None: ...

    def rollback_assign(self, state: State, result: None) -> None: ...

    def perform_greet(self, state: State, name: str = "") -> None: ...


plans = Plans()


def bench_of(call) -> FlowBench:
    async def run(tx, _):
        if (step := call(tx)) is not None:
            await step
        await tx.wait(approval)

    bench = FlowBench(flow_of(run, services=[plans]))
    bench.silent = {"assign", "pro"}
    return bench


@pytest.mark.parametrize(
    ("call", "option"),
    [
        (lambda tx: tx.step(plans.prepare_assign, "ann", name="pro"), "name"),
        (lambda tx: tx.step("plans.assign", "ann", name=None), "name"),
        (lambda tx: tx.step(plans.prepare_assign, "ann", "pro", timeout=5), "timeout"),
        (lambda tx: tx.after_commit(plans.perform_greet, name="ann"), "name"),
    ],
)
def test_an_option_with_the_name_of_an_omitted_parameter_is_refused(call, option):
    bench = bench_of(call)
    answer = bench.answers[bench.submit()]
    assert answer.code == "E_FLOW_FAILED"
    assert f"has a parameter `{option}`" in answer.message
    assert "pass the parameter by position" in answer.message


@pytest.mark.parametrize(
    "call",
    [
        lambda tx: tx.step(plans.prepare_assign, "ann", "basic", name="pro"),
        lambda tx: tx.step(plans.prepare_assign, "ann", "", 1, timeout=timedelta(seconds=9)),
        lambda tx: tx.step(plans.prepare_assign, "ann", prepare_retry=RetryPolicy()),
    ],
)
def test_any_other_option_is_allowed(call):
    bench = bench_of(call)
    bench.submit()
    assert [command.operation for command in bench.sent] == ["assign"]


def test_a_logged_step_is_not_refused(monkeypatch):
    bench = bench_of(lambda tx: tx.step(plans.prepare_assign, "ann", name="pro"))
    with monkeypatch.context() as earlier_release:
        earlier_release.setattr(Asked, "check_options", lambda *_: None)
        bench.submit()
    bench.restart()
    assert [command.step for command in bench.sent] == ["pro", "pro"]
    assert bench.stored().decided is None
    assert not bench.stored().parked
