"""The options of `raytx chaos`, from which Typer builds its flags."""

import shlex
from dataclasses import dataclass, fields
from pathlib import Path
from typing import Annotated, ClassVar, Literal

from typer import Option

from raytx.definitions.settings import Transport
from raytx.errors import invalid_input
from raytx.loadgen.workloads.apps import MIXED, example_app

Serializable = Annotated[bool, Option("--serializable", help="Run the isolated shop.")]


@dataclass(frozen=True, kw_only=True)
class ChaosOptions:
    command: ClassVar[str] = "raytx chaos"

    minutes: Annotated[
        float,
        Option(
            min=0.1,
            max=600,
            help="Minutes of fault injection, not counting startup, recovery and checks.",
        ),
    ] = 1.0
    nodes: Annotated[
        int | None,
        Option(
            min=3,
            max=16,
            help="Separate run: start this many nodes on PostgreSQL, and kill one every 30 s.",
        ),
    ] = None
    replicas: Annotated[
        int | None,
        Option(
            min=2,
            max=8,
            help="Separate run: start this many instances on PostgreSQL. Every 30 s, kill, freeze, "
            "cut off or redeploy the active one; each at least once.",
        ),
    ] = None
    failovers: Annotated[
        int | None,
        Option(
            min=1, help="Separate run: fail over a temporary PostgreSQL server this many times."
        ),
    ] = None
    lag_ms: Annotated[
        int,
        Option(min=0, max=30_000, help="How far the standby of --failovers lags; 0: synchronous."),
    ] = 0
    rpc_percent: Annotated[
        int,
        Option(min=0, max=20, help="Percentage of Ray's actor calls to drop in each direction."),
    ] = 0
    faults: Annotated[
        str | None,
        Option(metavar="KIND,...", help="Faults such as kill, stop, all; default: most kinds."),
    ] = None
    seed: Annotated[
        int, Option(help="Seed of the fault plan, the orders and simulated failures.")
    ] = 1
    workload: Annotated[
        Literal["retail", "append", "mixed"],
        Option(help="The shop's orders, list appends, or both as flows."),
    ] = "retail"
    serializable: Serializable = False
    flow: Annotated[bool, Option("--flow", help="Make some of the orders wait for an event.")] = (
        False
    )
    app: Annotated[
        str | None,
        Option("--app", metavar="MODULE:ATTRIBUTE", help="App to run; default: the workload's."),
    ] = None
    shards: Annotated[int, Option(min=1, max=64, help="Number of shards.")] = 2
    concurrency: Annotated[int, Option(min=1, max=100_000, help="Orders in flight.")] = 128
    lines: Annotated[str, Option(metavar="MIN-MAX", help="Lines per order.")] = "1-3"
    disk_mb: Annotated[
        int | None,
        Option(min=400, help="Put the data on a tmpfs of this size and fill it up, too."),
    ] = None
    postgres: Annotated[
        bool,
        Option(
            "--postgres", help="Put the data on a temporary PostgreSQL server and crash it, too."
        ),
    ] = False
    transport: Annotated[
        Transport, Option(help="How the deployment's processes call each other.")
    ] = Transport.DIRECT
    # The histories are kept next to the data.
    data: Path | None = None

    @property
    def app_path(self) -> str:
        path = example_app(self.workload, self.app, serializable=self.serializable)
        if not self.flow or self.workload != "retail" or self.serializable:
            return path
        if self.app:
            raise invalid_input("--flow chooses an example app: drop it, or drop --app")
        return "raytx.loadgen.chaos.mixed_app:reviewed_app"

    @property
    def has_flows(self) -> bool:
        return self.flow or self.workload == MIXED

    def replay(self) -> str:
        # None marks an option that is left out: by default, one that is zero, empty or false.
        flags = {field.name: getattr(self, field.name) or None for field in fields(self)}
        flags["minutes"] = None if self.failovers else f"{self.minutes:g}"
        flags["transport"] = None if self.transport is Transport.DIRECT else self.transport
        flags["workload"] = None if self.workload == "retail" else self.workload
        flags["seed"] = self.seed
        flags["data"] = None
        flags["as_json"] = None
        words = self.command.split()
        for name, value in flags.items():
            if value is None:
                continue
            words.append(f"--{name.replace('_', '-')}")
            if value is not True:
                words.append(str(value))
        return shlex.join(words)
