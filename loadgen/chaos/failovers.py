"""`raytx chaos --failovers`: the primary of PostgreSQL crashes under load, again and again.

In each round the other server becomes a standby and catches up. Then the primary sends it nothing
for a while, and crashes; the standby is promoted. A synchronous standby must lose nothing. One that
lags loses outcomes, and the deployment must report how many.
"""

from __future__ import annotations

import random
import shutil
import threading
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing, contextmanager, suppress
from dataclasses import dataclass

from rich.console import Console

from raytx.loadgen.chaos.campaign import Campaign, CliDeployment, RoundOptions, run_directories
from raytx.loadgen.chaos.fault_plan import Kind
from raytx.loadgen.chaos.inject import InjectedFault, await_recoveries
from raytx.loadgen.chaos.planned_faults import announce, settings_of
from raytx.loadgen.chaos.report import CampaignResult, ChaosReport, ChaosView, RequiredFaults
from raytx.loadgen.checker.lost_outcomes import Comparison, Failover, settle_losses
from raytx.loadgen.checker.thresholds import Limits
from raytx.loadgen.clients.history import History
from raytx.orchestrator.core.records import Decided
from raytx.orchestrator.errors import ErrorCode, RaytxError
from raytx.orchestrator.storage.engines import place_at
from raytx.orchestrator.storage.tables import StoreError
from raytx.orchestrator.testing.postgres_server import PostgresServer, url_of_all
from raytx.orchestrator.transaction_log.queries import TransactionQuery
from raytx.orchestrator.transaction_log.reader import LogReader

# How long commits wait for a synchronous standby before the crash
_HELD_MS = (0, 500)
_OPERATOR_POLL_S = 0.25


@dataclass(frozen=True, slots=True, kw_only=True)
class FailoverOptions(RoundOptions):
    """Options of a run; a round is one failover.

    Attributes:
        lag_ms: how far the standby is behind at the crash; 0: it is synchronous.
    """

    lag_ms: int = 0

    def flags(self) -> dict[str, object]:
        """Return the flags of this kind of run."""
        return {"--failovers": self.rounds, "--lag-ms": self.lag_ms or None}


def run_failovers(options: FailoverOptions, console: Console) -> ChaosReport:
    """Run everything; all processes that it started are ended in any case.

    Args:
        options: options of the run.
        console: shows progress; one that writes to stderr.

    Raises:
        DefiniteError: E_CONFIG, PostgreSQL or its driver is not installed.
        IndefiniteError: E_UNREACHABLE: the deployment or the load did not start.
    """
    kind = f"that lags by {options.lag_ms} ms" if options.lag_ms else "that is synchronous"
    announce(
        options.seed, f"{options.rounds} failovers to a standby {kind}", options.replay(), console
    )
    with run_directories(options) as (_, histories), ExitStack() as stack:
        # No server reads its disk again after its crash
        primary = stack.enter_context(PostgresServer(fsync="off", wal_keep_size="128MB"))
        standby = stack.enter_context(PostgresServer(empty=True))
        place = place_at(url_of_all(primary, standby))
        stack.callback(shutil.rmtree, place.path, ignore_errors=True)
        settings = settings_of(options.seed, shards=options.shards, transport=options.transport)
        deployed = CliDeployment(place.path, options.app, settings)
        stack.callback(deployed.down)
        deployed.up()
        campaign = stack.enter_context(closing(Campaign(options, deployed, histories)))
        campaign.start()
        view = stack.enter_context(ChaosView(console, options.rounds, campaign.load))
        if options.lag_ms:
            stack.enter_context(_operator(deployed))
        rounds = _Rounds(options, campaign, view)
        for number in range(1, options.rounds + 1):
            rounds.fail_over(number, primary, standby)
            primary, standby = standby, primary
        return rounds.report()


@contextmanager
def _operator(deployed: CliDeployment) -> Iterator[None]:
    """Cancel the transactions that a failover parks, since the load waits for their outcomes."""
    done, query = threading.Event(), TransactionQuery(parked=True, code=ErrorCode.FAILOVER, limit=1)

    def watch() -> None:
        while not done.wait(_OPERATOR_POLL_S):
            # The database is unavailable during a failover
            with suppress(RaytxError, StoreError):
                with closing(LogReader(deployed.place.read_log())) as log:
                    parked = log.find(query)
                if parked:
                    deployed.cancel_parked(ErrorCode.FAILOVER)

    with ThreadPoolExecutor(1) as pool:
        watching = pool.submit(watch)
        try:
            yield
        finally:
            done.set()
        watching.result()


class _Rounds:
    """Fails over, and checks what that lost."""

    def __init__(self, options: FailoverOptions, campaign: Campaign, view: ChaosView) -> None:
        self._options, self._campaign, self._view = options, campaign, view
        self._draw = random.Random(options.seed)
        self._faults: list[InjectedFault] = []
        self._failovers: list[Failover] = []
        self._compared: list[Comparison] = []

    def fail_over(self, number: int, primary: PostgresServer, standby: PostgresServer) -> None:
        """Run one round, and wait until an order has committed again."""
        self._campaign.measure()
        self._view.begin(number, "the primary crashes, its standby is promoted")
        standby.follow(primary, synchronous=not self._options.lag_ms)
        safe_ms = time.time_ns() // 1_000_000
        standby.catch_up(primary)
        primary.hold_replication()
        time.sleep((self._options.lag_ms or self._draw.randint(*_HELD_MS)) / 1_000)
        primary.stop()
        self._failovers.append(Failover(safe_ms, time.time_ns() // 1_000_000))
        fault = InjectedFault(number, Kind.FAILOVER, "database", time.monotonic_ns())
        self._faults.append(fault)
        self._view.tell(fault)
        standby.promote()
        await_recoveries(self._campaign.load, [fault], self._view.tell)

    def report(self) -> ChaosReport:
        """End the load, and check everything."""
        rounds = self._options.rounds
        self._view.say("waiting until every transaction has ended, then checking")
        limits = Limits(commits_min=20 * rounds, aborts_min=rounds, duplicates_min=rounds)
        result = self._campaign.finish(limits, self._settle)
        self._add_losses(result)
        return ChaosReport.of(
            self._campaign.load,
            result,
            seed=self._options.seed,
            replay=self._options.replay(),
            planned=rounds,
            done=rounds,
            faults=self._faults,
            required=RequiredFaults(others={Kind.FAILOVER: rounds}),
        )

    def _settle(self, history: History) -> None:
        place = self._campaign.deployed.place
        with closing(LogReader(place.read_log())) as log:
            decided_ms = {
                one.record.transaction: one.at_ms
                for one in log.records()
                if isinstance(one.record, Decided)
            }
        self._compared = settle_losses(history, decided_ms, self._failovers, place.losses())

    def _add_losses(self, result: CampaignResult) -> None:
        for number, (lost, reported, problem) in enumerate(self._compared, 1):
            self._view.say(f"failover {number}: callers lost {lost} outcomes, {reported} reported")
            result.failures += [f"failover {number}: {problem}"] if problem else []
        result.counts["outcomes_lost"] = lost = sum(one.lost for one in self._compared)
        result.counts["decisions_reported_lost"] = sum(one.reported for one in self._compared)
        if self._options.lag_ms and not lost:
            result.failures.append("no outcome was lost, so the run proves nothing: raise --lag-ms")
        if not self._options.lag_ms and (lost or self._campaign.deployed.place.losses()):
            result.failures.append("commits were lost although the standby was synchronous")
