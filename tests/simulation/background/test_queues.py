"""Background work that only queues is not parked, and a provider that is down is spared."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import replace
from functools import partial, partialmethod
from unittest.mock import patch

import pytest
from pydantic import BaseModel

from raytx import App, Call, Flow, NotYet, RateLimit, Service, Tx
from raytx.actors.runtime.providers.call_queues import Slots
from raytx.orchestrator.core.commit.parking import Parking
from raytx.testing import Scenario, given
from raytx.testing.simulation.sweeps.scripted_cluster import ScriptedCluster
from simulation.engine.observers import call_rates


class Job(BaseModel):
    number: int = 0


class Bank(Service):
    name = "bank"
    # The clock of the running simulation.
    now_ms: Callable[[], int]

    def __init__(self, rate_limit=None, down_ms: int = 0, call_ms_max: int = 10_000) -> None:
        self.rate_limit = rate_limit
        self.down_ms = down_ms
        self.call_ms_max = call_ms_max
        self.calls_ms: list[int] = []
        super().__init__()

    async def prepare_charge(self, call: Call, job: Job) -> None:
        if self._note_call() < self.down_ms:
            raise ConnectionError("the provider is down")

    commit_charge = None

    async def rollback_charge(self, call: Call, job: Job, result: None) -> None: ...

    async def query_cleared(self, call: Call, wait_ms: int) -> NotYet | None:
        return None if self._note_call() else NotYet("clearing", retry_after_ms=wait_ms)

    def _note_call(self) -> int:
        self.calls_ms.append(Bank.now_ms())
        return self.calls_ms[-1] - self.calls_ms[0]


@pytest.fixture(autouse=True)
def clock_and_breakers(monkeypatch) -> None:
    def boot(cluster, real=ScriptedCluster.boot) -> None:
        monkeypatch.setattr(Bank, "now_ms", lambda: cluster.now_ms, raising=False)
        cluster.options = replace(cluster.options, breaker_failures=10)
        real(cluster)

    monkeypatch.setattr(ScriptedCluster, "boot", boot)


def run_of(bank: Bank, count: int, clearing_ms: int = 0) -> Scenario:
    @Flow.define(services=[bank])
    async def renew(tx: Tx, job: Job) -> None:
        if clearing_ms:
            await tx.step(bank.query_cleared, clearing_ms)
        await tx.step(bank.prepare_charge, job)

    @Flow.define(services=[])
    async def nightly(tx: Tx, _: Job) -> None:
        for number in range(count):
            tx.start(renew, Job(number=number), key=f"renew/{number}")

    return given(App(flows=[nightly, renew])).submitted(nightly, Job())


def outcomes(ended) -> set[str]:
    return {ended.outcome(key) for key in ended.started}


@contextmanager
def parkings() -> Iterator[list[str]]:
    found = []
    append = Parking._append

    def note(self, txn, step, **fields) -> None:
        found.append(txn.begun.key)
        append(self, txn, step, **fields)

    with patch.object(Parking, "_append", note):
        yield found


@pytest.fixture
def one_slot(monkeypatch) -> None:
    def with_one(self, _calls_max, real=Slots.__init__, **more) -> None:
        real(self, 1, **more)

    monkeypatch.setattr(Slots, "__init__", partialmethod(with_one))
    monkeypatch.setattr(call_rates, "CALLS_AT_ONCE_MAX", 1)


@pytest.mark.usefixtures("one_slot")
def test_a_queue_for_call_slots_parks_nothing() -> None:
    bank = Bank()
    with parkings() as parked:
        assert outcomes(run_of(bank, count=100).run()) == {"COMMITTED"}
    assert bank.calls_ms[-1] - bank.calls_ms[0] > 35_000
    assert parked == []


@pytest.mark.parametrize("at_ms", [29_300, 29_600])
def test_a_restart_just_before_the_first_deadline_parks_nothing(at_ms) -> None:
    def finish(cluster, real=ScriptedCluster.finish) -> None:
        for role in "shard-0", "bank":
            cluster.after(at_ms, None, partial(cluster.kill, role, power=False))
        real(cluster)

    with parkings() as parked, patch.object(ScriptedCluster, "finish", finish):
        assert outcomes(run_of(Bank(RateLimit(1)), count=40).run()) == {"COMMITTED"}
    assert parked == []


def test_a_call_that_hangs_is_still_parked() -> None:
    with parkings() as parked:
        run_of(Bank(call_ms_max=40_000), count=1).provider("bank", "never").run()
    assert set(parked) == {"renew/0"}


def test_the_time_spent_on_polling_is_not_taken_from_later_steps() -> None:
    scenario = run_of(Bank(), count=1, clearing_ms=25_000).provider("bank", "never", nth=3)
    with parkings() as parked:
        assert outcomes(scenario.run()) == {"COMMITTED"}
    assert parked == []


@pytest.mark.parametrize("rate_limit", [None, RateLimit(20)])
def test_a_provider_that_is_down_gets_only_the_probes(rate_limit) -> None:
    bank = Bank(rate_limit, down_ms=15_000)
    assert outcomes(run_of(bank, count=60).run()) == {"COMMITTED"}
    late = [at_ms for at_ms in bank.calls_ms if 4_000 <= at_ms - bank.calls_ms[0] < 14_000]
    # A call takes up to a second to arrive.
    assert 0 < len(late) <= 3 * 11
