"""Work that waits for a provider goes on soon after its first answer, and no sooner."""

from dataclasses import dataclass, field
from datetime import timedelta
from unittest.mock import patch

import pytest
from pydantic import BaseModel

from raytx import Abort, App, Call, Flow, RetryPolicy, Service, Tx, repeatable
from raytx.orchestrator.core.policy import outages
from raytx.testing import Options, Simulator, Workload

ORDERS = 12
OUTAGE_MS = 120_000


class Lease(BaseModel):
    number: int


@dataclass
class Provider:
    """A cloud that is down until `OUTAGE_MS`. Its `failures` and `deletes` are times."""

    failures: list = field(default_factory=list)
    deletes: list = field(default_factory=list)
    cluster: object = None

    def delete(self):
        now_ms = self.cluster.now_ms
        if now_ms < OUTAGE_MS:
            self.failures.append(now_ms)
            raise ConnectionError("unreachable")
        self.deletes.append(now_ms)


PROVIDER = Provider()


class Cloud(Service):
    name = "cloud"

    @repeatable
    async def prepare_machine(self, call: Call, lease: Lease) -> None: ...

    commit_machine = None

    @repeatable
    async def rollback_machine(self, call: Call, lease: Lease, result: None) -> None:
        PROVIDER.delete()

    @repeatable
    async def perform_delete(self, call: Call, lease: Lease) -> None:
        PROVIDER.delete()


cloud = Cloud()
SLOWLY = RetryPolicy(backoff_ms=1_000, backoff_ms_max=60_000, attempts_max=3)


@Flow.define(services=[cloud], example=lambda n: Lease(number=n))
async def expire(tx: Tx, lease: Lease) -> None:
    """The outage parks the whole flow."""
    await tx.sleep(timedelta(seconds=1 + 5 * lease.number))
    await tx.step(cloud.perform_delete, lease)


@Flow.define(services=[cloud], example=lambda n: Lease(number=n))
async def regret(tx: Tx, lease: Lease) -> None:
    """The outage parks a rollback."""
    await tx.step(cloud.prepare_machine, lease, finish_retry=SLOWLY)
    await tx.sleep(timedelta(seconds=1 + 5 * lease.number))
    raise Abort("REGRETTED")


class Leases(Workload):
    def watch(self, cluster):
        PROVIDER.cluster = cluster


def run(flow):
    provider = Provider()
    options = Options(transactions=ORDERS, spread_ms=0, shards=1, overtime_ms=2 * OUTAGE_MS)
    with patch(f"{__name__}.PROVIDER", provider):
        ran = Simulator(Leases(App(flows=[expire, regret]), flow=flow)).run(1, options)
    assert not ran.violation, ran.violation
    assert len(provider.deletes) == ORDERS
    return provider


@pytest.mark.parametrize("flow", ["expire", "regret"])
def test_the_first_answer_wakes_the_others_and_costs_no_retry_during_the_outage(flow):
    provider = run(flow)
    with patch.object(outages, "OUTAGE_MS_MIN", 10**9):
        patient = run(flow)
    assert provider.deletes[-1] < OUTAGE_MS + 10_000
    assert patient.deletes[-1] > OUTAGE_MS + 25_000
    assert provider.failures == patient.failures
