"""For `overlap`, deferred and redriven work keeps a scheduled run open."""

from datetime import timedelta

import pytest

from raytx import Abort, App, Call, Flow, Schedule, Service, Tx
from raytx.admin.health.schedules import schedule_reports
from raytx.orchestrator.core.load.deferrals import Deferrals
from raytx.wire.messages import ActKind
from simulation.club import Entry
from simulation.club_cluster import driven, in_ms, status_of
from simulation.scheduled_apps import HOUR, NOON

INVOICES = 12


class Bank(Service):
    """Accepts the debits of the invoices below `accepts_below`, and is down for the others."""

    name = "bank"

    def __init__(self) -> None:
        super().__init__()
        self.accepts_below = 0
        self.refuses_runs = False

    async def perform_debit(self, call: Call, invoice: int) -> None:
        if invoice >= self.accepts_below:
            raise ConnectionRefusedError


@pytest.fixture
def bank(monkeypatch) -> Bank:
    # Every transaction whose debit fails is deferred.
    monkeypatch.setattr(Deferrals, "_has_room", lambda *_: False)
    return Bank()


def collecting(bank: Bank, shape: str = "batch", **options):
    """Only the first run, at minute 1, has invoices."""

    async def run_debit(tx: Tx, entry: Entry) -> None:
        tx.after_commit(bank.perform_debit, entry.amount)

    async def run_collect(tx: Tx, entry: Entry) -> None:
        if entry.amount != 1:
            return
        if bank.refuses_runs:
            raise Abort("NO")
        if shape == "own debit":
            tx.after_commit(bank.perform_debit, 0)
            return
        invoices = {f"invoice/{n}": Entry(name="ann", amount=n) for n in range(INVOICES)}
        tx.start_all("debit", invoices, key="invoices")

    flows = [
        Flow(name="debit", input=Entry, run=run_debit, services=[bank]),
        Flow(name="collect", input=Entry, run=run_collect, services=[bank]),
    ]
    schedule = Schedule(
        "collect",
        "collect",
        cron="* * * * *",
        overlap="skip",
        input=lambda at: Entry(name="ann", amount=at.minute),
    )
    app = App(flows=flows, schedules=[schedule])
    return driven(app, NOON + timedelta(seconds=30), NOON + HOUR, shards=1, **options)


def runs(cluster) -> int:
    return len(cluster.begun("collect"))


def kept_open_by(cluster) -> str:
    (report,) = schedule_reports([status_of(cluster), status_of(cluster, "shard-0")])
    return report.kept_open_by_key


def assert_waits_for_the_bank(cluster, bank: Bank) -> None:
    before = runs(cluster)
    cluster.run_for(130_000)
    assert runs(cluster) == before
    bank.accepts_below = INVOICES
    cluster.run_for(200_000)
    assert runs(cluster) > before
    assert kept_open_by(cluster) == ""


def test_deferred_children_keep_the_run_open_after_their_batch_has_committed(bank) -> None:
    with collecting(bank) as cluster:
        cluster.run_for(80_000)
        assert cluster.stored("invoices/batch").ended_ms
        assert cluster.stored(kept_open_by(cluster)).deferral
        assert_waits_for_the_bank(cluster, bank)


def test_a_deferred_run_is_open(bank) -> None:
    with collecting(bank, "own debit") as cluster:
        cluster.run_for(80_000)
        assert cluster.stored(cluster.begun("collect")[0].key).deferral
        assert_waits_for_the_bank(cluster, bank)


@pytest.mark.parametrize("refuses_again", [False, True])
@pytest.mark.parametrize("after_ms", [40_000, 100_000], ids=["the last run", "an earlier run"])
def test_the_batch_of_a_redriven_run_keeps_the_run_open(bank, after_ms, refuses_again) -> None:
    bank.refuses_runs = True
    with collecting(bank, retention_ms=in_ms(timedelta(minutes=2))) as cluster:
        cluster.run_for(after_ms)
        if refuses_again:
            redrive_first_run(cluster)
        bank.refuses_runs = False
        redrive_first_run(cluster)
        cluster.run_for(35_000)
        assert kept_open_by(cluster).startswith("invoice/")
        cluster.restart()
        assert_waits_for_the_bank(cluster, bank)


def redrive_first_run(cluster) -> None:
    aborted = cluster.stored(cluster.begun("collect")[0].key).begun.transaction
    cluster.run_as(cluster.client, cluster.client.act, ActKind.REDRIVE, aborted, "", "ann", "")
    cluster.run_for(3_000)
