"""`async def` handlers in the simulator, whose provider answers late, twice, or never."""

from __future__ import annotations

import itertools
from collections import Counter
from dataclasses import replace
from unittest.mock import patch

import pytest

from raytx.actors.runtime.providers.async_calls import AsyncCalls
from raytx.actors.runtime.providers.outside_calls import OutsideCalls
from raytx.actors.runtime.rounds.round_runner import RoundRunner
from raytx.actors.runtime.steps import ledger
from raytx.actors.service import Call
from raytx.testing import Simulator, Workload, check_app, explore, given, sweep, tell
from raytx.testing.simulation.observers.guarantees import Guarantee
from samples import sample
from simulation.checkout import app
from simulation.seed_search import find_bug
from simulation.short_forms import sampled_faults

SEEDS = sample(12, long=30)


def test_no_hold_remains_at_a_provider() -> None:
    simulator = Simulator(Workload(app, "buy"))
    found = explore(simulator, range(SEEDS))
    if found.violation is not None:
        run = simulator.shrink(found.violation)
        pytest.fail(f"seed {run.seed}: {run.options}\n{tell(run.trace)}\n{run.violation}")
    assert min(found.committed, found.aborted) > 0.2 * SEEDS


_call_of = Call.of


async def _undo_once(self, pending):
    return await self._run(pending)


def _without_call(self, work, row, this_round):
    return this_round.acknowledge(
        work.command, ledger.finished(row, work.command, this_round.now_ms)
    )


@pytest.mark.parametrize(
    ("owner", "name", "wrong"),
    [
        # A request that arrives after its void holds the money forever.
        (AsyncCalls, "_undo_unknown", _undo_once),
        # The prepare keeps running alongside its rollback.
        (OutsideCalls, "is_superseded", lambda *_: False),
        # All rollbacks share one idempotency key, so a provider ignores the second rollback.
        (Call, "of", lambda command, **_: _call_of(command)),
        # The ledger records a step as done although its external call was never made.
        (RoundRunner, "_finish_outside", _without_call),
    ],
)
def test_a_buggy_service_leaves_a_hold_at_a_provider(owner: type, name: str, wrong: object) -> None:
    simulator = Simulator(Workload(app, "buy"))
    letter, text = find_bug(patch.object(owner, name, wrong), simulator.run).violation
    assert letter == Guarantee.NO_ORPHAN
    assert text.startswith(("the provider of cards has", "cards sent its last void"))


def test_no_crash_or_lost_message_leaves_a_hold() -> None:
    workload = Workload(app, "buy")
    with sampled_faults():
        report = sweep(workload, Simulator(workload).books, pairs_max=0, refusing=[])
    assert report.violation is None, report.violation


def test_no_sequence_of_events_leaves_an_authorization_behind() -> None:
    """The request may arrive at any point relative to the cancel, both voids and a crash."""
    ends = Counter()
    for fault, after_ms, cancelled_ms, crash in itertools.product(
        ("late", "never", "lost", "twice"),
        (1, 2_000, 59_000),
        (30, 1_500, 12_000),
        ("", "after the sync"),
    ):
        scenario = (
            given(app)
            .submitted("buy", {"number": 0}, cancelled_ms=cancelled_ms)
            .provider("cards", fault, after_ms=after_ms)
        )
        if crash:
            scenario = scenario.crash("cards", crash)
        ended = scenario.run()
        ends[ended.outcome("transaction-0"), ended.state("transaction-0", "charge")] += 1
    assert ends.keys() == {("ABORTED", "ROLLED_BACK"), ("COMMITTED", "COMMITTED")}
    assert min(ends.values()) > 10, ends


def test_the_services_keep_the_contract() -> None:
    for report in check_app(replace(app, allow=["cards.unstable_key"]), cases=sample(3, long=20)):
        assert report.ok, report
