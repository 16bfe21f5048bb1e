"""A replay that differs from the log names both sides, and stored stages keep their policies."""

from __future__ import annotations

from datetime import timedelta

import pytest

from raytx import Abort, RetryPolicy
from raytx.wire.messages import Kind
from unit.orchestrator.core.flows.flow_bench import (
    DAY_MS,
    FlowBench,
    Number,
    add,
    approval,
    ship,
    stock,
    take,
)

# What a flow can await, by the words that describe it in an error.
AWAITS = {
    "take at stock": take,
    "take at stock, ship at post": lambda tx: tx.gather(take(tx), ship(tx)),
    "a timer": lambda tx: tx.sleep_until(tx.now + timedelta(hours=1)),
    "a wait for approval": lambda tx: tx.wait(approval),
    "a wait for approval ('7')": lambda tx: tx.wait(approval, item="7"),
    "a receive of approval": lambda tx: tx.receive(approval),
}


def parked_after_a_deploy(logged: str, changed) -> str:
    async def first(tx, _) -> None:
        await AWAITS[logged](tx)
        await tx.sleep_until(tx.now + timedelta(days=2))

    async def second(tx, _) -> None:
        await changed(tx)

    bench = FlowBench(first)
    bench.submit()
    bench.wait(DAY_MS // 2)
    if "approval" in logged:
        bench.signal(item="7" if "7" in logged else "")
    bench.restart(second)
    bench.wait(3 * DAY_MS)
    (parked,) = bench.stored().parked
    assert parked.code == "E_REPLAY"
    assert ".py" in parked.message
    return parked.message


@pytest.mark.parametrize("shift", [1, 3])
@pytest.mark.parametrize("logged", AWAITS)
def test_the_error_names_what_the_flow_awaited_and_what_the_log_has(logged, shift) -> None:
    asked = [*AWAITS][([*AWAITS].index(logged) + shift) % len(AWAITS)]
    message = parked_after_a_deploy(logged, AWAITS[asked])
    assert f"asked for {asked} (" in message
    assert message.endswith(f"stage 0 in the log has {logged}")


async def aborts(_) -> None:
    raise Abort("NO")


async def returns(_) -> None: ...


@pytest.mark.parametrize(
    ("changed", "words"),
    [
        (lambda tx: tx.gather(take(tx), ship(tx, 2)), "different request for ship ("),
        (add, "asked for add at wallet ("),
        (aborts, "aborted with NO"),
        (returns, "the flow returned"),
    ],
)
def test_the_error_names_any_other_difference(changed, words: str) -> None:
    assert words in parked_after_a_deploy("take at stock, ship at post", changed)


def test_the_finish_policy_of_a_step_survives_a_restart() -> None:
    once = RetryPolicy(attempts_max=1)

    async def sleeps(tx, _) -> None:
        await tx.gather(take(tx, finish_retry=once), ship(tx))
        await tx.wait(approval)
        tx.after_commit(stock.perform_mail, Number(), finish_retry=once)
        tx.after_commit(stock.perform_mail, Number())

    bench = FlowBench(sleeps)
    bench.submit()
    bench.silent = {"take", "ship", "mail", "mail.2"}
    bench.signal()
    stored = bench.stored()
    logged = *stored.flow.stages[0].steps, *stored.decided.flow.performs
    assert [one.finish_retry for one in logged] == [once, None, once, None]
    bench.restart()
    bench.tick(5_000)
    assert {step for step, _ in bench.marks()} == {"take", "mail"}
    assert "ship" in bench.steps(Kind.COMMIT)
