"""`raytx chaos --minutes`: place orders, inject the planned faults, recover, check everything."""

from __future__ import annotations

import json
import os
import time
from collections.abc import Collection, Mapping
from contextlib import ExitStack
from dataclasses import dataclass
from pathlib import Path

from rich.console import Console

from raytx.loadgen.chaos.campaign import (
    FAULTS,
    Campaign,
    CampaignOptions,
    CliDeployment,
    run_directories,
)
from raytx.loadgen.chaos.disk_faults import strace_is_there
from raytx.loadgen.chaos.fault_plan import (
    DISK_KINDS,
    USUAL,
    Kind,
    Plan,
    make_plan,
    refuse_file_faults,
)
from raytx.loadgen.chaos.inject import FaultInjector, InjectedFault
from raytx.loadgen.chaos.report import ChaosReport, ChaosView, RequiredFaults
from raytx.loadgen.checker.thresholds import Limits
from raytx.orchestrator.core.settings import Settings, make_settings
from raytx.orchestrator.errors import DefiniteError, ErrorCode
from raytx.orchestrator.runtime.app import load_app
from raytx.orchestrator.storage.engines import place_at

KILLS_PER_MINUTE = 15
DEPLOYMENTS_PER_MINUTE = 0.5
COMMITS_PER_MINUTE = 1_000
# Aborts, and orders submitted several times
RARER_PER_MINUTE = 10
# Ray's name for a call of an actor
PUSH_TASK = "CoreWorkerService.grpc_client.PushTask"
RPC_FAILURES_MAX = 1_000_000


@dataclass(frozen=True, slots=True, kw_only=True)
class ChaosOptions(CampaignOptions):
    """Options of a run.

    Attributes:
        minutes: time for faults.
        faults: kinds to choose from; None: the usual ones, and full disks if `disk_mb` is given.
        rpc_percent: percentage of Ray's actor calls that are lost as requests, and of those lost as
            replies.
    """

    minutes: float = 1.0
    faults: frozenset[Kind] | None = None
    rpc_percent: int = 0

    @property
    def seconds(self) -> float:
        """The time for faults."""
        return self.minutes * 60

    def environment(self) -> Mapping[str, str]:
        """Return the environment of all processes connected to Ray, which has Ray lose calls."""
        if not self.rpc_percent:
            return os.environ
        failure = {
            "num_failures": RPC_FAILURES_MAX,
            "req_failure_prob": self.rpc_percent,
            "resp_failure_prob": self.rpc_percent,
        }
        return os.environ | {"RAY_testing_rpc_failure": json.dumps({PUSH_TASK: failure})}

    def kinds(self) -> frozenset[Kind]:
        """Return the faults to choose from, without those that this machine has no tool for.

        Raises:
            DefiniteError: E_CONFIG when an explicitly requested one is impossible.
        """
        kinds = self.faults or (USUAL | ({Kind.FULL_DISK} if self.disk_mb else set()))
        if self.data is not None and place_at(self.data).is_shared:
            refuse_file_faults([*(self.faults or ()), *([Kind.FULL_DISK] if self.disk_mb else [])])
            return kinds - DISK_KINDS
        if Kind.FULL_DISK in kinds and not self.disk_mb:
            raise DefiniteError(
                ErrorCode.CONFIG, "full-disk needs a small file system: give --disk-mb 512"
            )
        if kinds & DISK_KINDS and not strace_is_there():
            if self.faults:
                raise DefiniteError(
                    ErrorCode.CONFIG,
                    "strace is not installed: install it, or drop the faults that need it",
                )
            kinds -= DISK_KINDS
        return kinds

    def required(self, plan: Plan) -> RequiredFaults:
        """Return the faults that the run must contain.

        With the usual faults that is a fixed rate, else half of the planned kills of the
        deployment.
        """
        if self.usual():
            return RequiredFaults(
                round(KILLS_PER_MINUTE * self.minutes), int(DEPLOYMENTS_PER_MINUTE * self.minutes)
            )
        return RequiredFaults(0, plan.kinds()[Kind.ALL] // 2)

    def limits(self) -> Limits:
        """Return how many outcomes the run must contain."""
        few = max(1, round(RARER_PER_MINUTE * self.minutes))
        # Without the usual faults, the head may be down most of the time
        commits = round(COMMITS_PER_MINUTE * self.minutes) if self.usual() else few
        return Limits(commits_min=commits, aborts_min=few, duplicates_min=few)

    def usual(self) -> bool:
        """Return whether all usual faults may occur, except those that need strace."""
        return self.kinds() >= USUAL - DISK_KINDS

    def flags(self) -> dict[str, object]:
        """Return the flags of this kind of run."""
        return {
            "--minutes": f"{self.minutes:g}",
            "--rpc-percent": self.rpc_percent or None,
            "--faults": ",".join(sorted(self.faults or ())) or None,
        }


def run_chaos(options: ChaosOptions, console: Console) -> ChaosReport:
    """Run everything; all processes that it started are ended in any case.

    Args:
        options: options of the run.
        console: shows progress; one that writes to stderr.

    Raises:
        DefiniteError: E_CONFIG, E_INVALID_INPUT, E_DATA_DIR_IN_USE...: no fault was injected.
        IndefiniteError: E_UNREACHABLE: the deployment or the load driver did not start.
    """
    kinds = options.kinds()
    services = [service.name for service in load_app(options.app).services]
    plan = make_plan(
        options.seed,
        options.seconds,
        ["log", *services, *(f"shard-{n}" for n in range(options.shards))],
        kinds,
    )
    announce(plan.seed, f"{len(plan.steps)} steps ({plan.words()})", options.replay(), console)
    with run_directories(options) as (data, histories), ExitStack() as stack:
        settings = settings_of(
            options.seed, services, shards=options.shards, transport=options.transport
        )
        deployed = CliDeployment(data, options.app, settings, environment=options.environment())
        stack.callback(deployed.down)
        deployed.up()
        campaign = Campaign(options, deployed, histories, environment=options.environment())
        stack.callback(campaign.close)
        campaign.start()
        return _inject_under_load(options, plan, campaign, console)


def _inject_under_load(
    options: ChaosOptions, plan: Plan, campaign: Campaign, console: Console
) -> ChaosReport:
    with ChaosView(console, len(plan.steps), campaign.load) as view:

        def on_fault(fault: InjectedFault) -> None:
            view.tell(fault)
            campaign.note(fault)

        injector = FaultInjector(campaign.targets, campaign.load, campaign.deployed.up, on_fault)
        try:
            done = _inject(plan, time.monotonic() + options.seconds, injector, campaign, view)
        finally:
            injector.heal()
        if options.rpc_percent:
            campaign.restart_without_faults()
        view.say("healed: waiting until every transaction has ended, then checking")
        result = campaign.finish(options.limits())
    if options.rpc_percent:
        result.counts["calls_lost"] = calls_lost(campaign.targets.place.path)
        if not result.counts["calls_lost"]:
            result.failures.append("no lost call was noticed")
    return ChaosReport.of(
        campaign.load,
        result,
        seed=plan.seed,
        replay=options.replay(),
        planned=len(plan.steps),
        done=done,
        faults=injector.faults,
        required=options.required(plan),
    )


def _inject(
    plan: Plan, end_s: float, injector: FaultInjector, campaign: Campaign, view: ChaosView
) -> int:
    """Inject as much of the plan as fits into the time; return the number of steps."""
    for done, step in enumerate(plan.steps):
        if time.monotonic() > end_s:
            return done
        campaign.measure()
        view.begin(step.number, str(step))
        injector.inject(step)
    return len(plan.steps)


def calls_lost(data: Path) -> int:
    """Return how often shards logged that a call of a service failed."""
    return sum(
        path.read_text(errors="replace").count('"event":"service_lost"')
        for path in data.glob("logs/shard-*.jsonl")
    )


def announce(seed: int, what: str, replay: str, console: Console) -> None:
    """Print what the run will do, and the command that repeats it, before it starts."""
    console.print(f"seed {seed}: {what}; repeat with: {replay}", highlight=False, soft_wrap=True)


def settings_of(seed: int, services: Collection[str] = tuple(FAULTS), **more: object) -> Settings:
    """Return settings for a chaos run, with simulated failures of the app's services."""
    faults = {
        service: {"seed": seed, **values}
        for service, values in FAULTS.items()
        if service in services
    }
    return make_settings(**more, faults=faults)
