"""Under any faults, a provider without keys gets a refund once, and once for each statement."""

from collections import Counter
from datetime import timedelta
from functools import partial
from unittest.mock import patch

import pytest
from pydantic import BaseModel

from raytx import Abort, App, Call, Flow, Service, StepError, Tx, repeatable
from raytx.actors.runtime.providers.key_ages import NO_CLOCK, KeyAges
from raytx.errors import ErrorCode
from raytx.shared_policy.provider_keys import current_attempt
from raytx.testing import Simulator, Workload
from raytx.testing.simulation.observers.guarantees import Guarantee
from raytx.testing.simulation.processes.service import SimulatedService
from raytx.wire.messages import ActKind, Kind
from samples import sample
from simulation.seed_search import find_bug

LOOK_EVERY_MS = 700
SEEDS = range(sample(6, long=20))


class Purchase(BaseModel):
    sleeps: bool


class Credits(Service):
    name = "credits"
    call_ms_max = 2_000

    @repeatable
    async def prepare_debit(self, call: Call) -> str:
        return call.reference

    @repeatable
    async def commit_debit(self, call: Call, result: str) -> None: ...

    async def rollback_debit(self, call: Call, result: str) -> None: ...


accounts = Credits()


@Flow.define(services=[accounts], example=lambda n: Purchase(sleeps=n % 2 == 0))
async def regret(tx: Tx, purchase: Purchase) -> None:
    try:
        async with tx.attempt():
            await tx.step(accounts.prepare_debit)
            await tx.step(accounts.prepare_debit)
            raise Abort("REGRETTED")  # noqa: TRY301 - this fails the block
    except Abort, StepError:
        if not purchase.sleeps:
            raise
    await tx.sleep(timedelta(seconds=15))


class RefundChecks:
    """Counts the refunds, and plays an operator who releases every one that has stopped."""

    def __init__(self, cluster):
        self._cluster = cluster
        self._calls = Counter()
        self._statements = Counter()
        cluster.on_call.append(self._on_call)
        cluster.after(LOOK_EVERY_MS, None, self._look)

    def _on_call(self, command):
        if command.kind is Kind.ROLLBACK:
            step = command.transaction, command.step
            self._calls[step] += 1
            if self._calls[step] > 1 + self._statements[step]:
                text = f"the rollback of {step} takes effect twice, because its key was forgotten"
                self._cluster.violation(Guarantee.EXACTLY_ONCE, text)

    def _look(self):
        cluster = self._cluster
        cluster.after(LOOK_EVERY_MS, None, self._look)
        if cluster.client is None or cluster.client.acting or cluster.served_log() is None:
            return
        for stored in cluster.stores.read_log().transactions.values():
            parked = (one for one in stored.parked if one.code == ErrorCode.KEY_FORGOTTEN)
            for one in () if stored.ended_ms else (*parked, *stored.forgotten_rollbacks):
                self._release(one.transaction, one.step)

    def _release(self, transaction, step):
        cluster = self._cluster
        logged = (one.act for one in cluster.served_log().acts.values())
        attempt = current_attempt([act for act in logged if act.transaction == transaction], step)
        self._statements[transaction, step] = attempt
        act = partial(cluster.client.act, ActKind.RETRY, transaction, step, "operator", "looked up")
        cluster.run_as(cluster.client, partial(act, attempt=attempt))


class ResolvingChecks(RefundChecks):
    """Plays an operator who finds that every such refund has taken effect."""

    def _release(self, transaction, step):
        client = self._cluster.client
        act = partial(client.act, ActKind.RESOLVE, transaction, step, "operator", "refunded")
        self._cluster.run_as(client, act)


class Regrets(Workload):
    def watch(self, cluster):
        RefundChecks(cluster)


class ResolvedRegrets(Workload):
    def watch(self, cluster):
        ResolvingChecks(cluster)


@pytest.fixture
def simulator():
    with patch.object(SimulatedService, "load_keys_kept_ms", return_value=0):
        yield Simulator(Regrets(App(flows=[regret]), flow="regret"))


def test_random_schedules_pass(simulator):
    assert [run.violation for run in map(simulator.run, SEEDS) if run.violation] == []


def test_random_schedules_pass_if_the_refunds_are_resolved():
    with patch.object(SimulatedService, "load_keys_kept_ms", return_value=0):
        simulator = Simulator(ResolvedRegrets(App(flows=[regret]), flow="regret"))
        assert [run.violation for run in map(simulator.run, SEEDS) if run.violation] == []


def test_a_rollback_that_ignores_its_key_is_found(simulator):
    bug = patch.object(KeyAges, "clock_of", return_value=NO_CLOCK)
    assert "takes effect twice" in find_bug(bug, simulator.run).violation.text
