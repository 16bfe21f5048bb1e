"""The `raytx` command: the orchestrator's commands for the shop, plus load, chaos and demo."""

import json
import sys
from pathlib import Path
from typing import Annotated, Any, Literal

import typer
from rich.console import Console
from typer.core import TyperGroup

from raytx.loadgen.load_command import Serializable, load_cli, quiet_stdout
from raytx.loadgen.workloads.apps import SHOP_APP, example_app
from raytx.loadgen.workloads.retail import parse_lines
from raytx.orchestrator.cli.main import build_cli
from raytx.orchestrator.cli.options import Json, parse_data
from raytx.orchestrator.cli.output import report_errors
from raytx.orchestrator.core.settings import Transport


class PlainFlags(TyperGroup):
    """A root command whose flags show no type: `<bool>` would suggest that they take a value."""

    def parse_args(self, ctx: Any, args: list[str]) -> list[str]:
        _hide_flag_types(self, ctx)
        return super().parse_args(ctx, args)


def _hide_flag_types(command: Any, context: Any) -> None:
    for parameter in command.get_params(context):
        if getattr(parameter, "is_flag", False):
            parameter.metavar = ""
    for inner in getattr(command, "commands", {}).values():
        _hide_flag_types(inner, context)


DEFAULT_APP = SHOP_APP
# The heading of `raytx --help` that also lists `raytx test`
TEST_PANEL = "Test"

cli = build_cli(DEFAULT_APP)
cli.info.cls = PlainFlags

Nodes = Annotated[
    int | None,
    typer.Option(
        min=3, max=16, help="Instead: kill one of this many nodes on PostgreSQL every 30 s."
    ),
]
Minutes = Annotated[
    float,
    typer.Option(min=0.1, max=600, help="Time for faults; start, recovery and checks add to it."),
]
Zombies = Annotated[
    int | None,
    typer.Option(min=1, help="Instead: lose this many cluster nodes whose actors keep running."),
]
Partitions = Annotated[
    int | None,
    typer.Option(
        min=1, help="Instead: partition nodes this many times (root: network namespaces)."
    ),
]
Failovers = Annotated[
    int | None,
    typer.Option(min=1, help="Instead: fail over a temporary PostgreSQL this many times."),
]
Lag = Annotated[
    int,
    typer.Option(
        min=0, max=30_000, help="How far the standby of --failovers lags; 0: synchronous."
    ),
]
KeptData = Annotated[
    Path | None,
    typer.Option(
        metavar="DIR",
        parser=parse_data,
        help="Data directory or postgresql:// URL, which is kept; default: a temporary one.",
    ),
]
Faults = Annotated[
    str | None,
    typer.Option(metavar="KIND,...", help="Faults such as kill, stop, all; default: most kinds."),
]
Over = Annotated[Transport, typer.Option(help="How the deployment's processes call each other.")]
DiskSize = Annotated[
    int | None,
    typer.Option(min=400, help="Put the data on a tmpfs of this size and fill it up, too."),
]
LostCalls = Annotated[
    int, typer.Option(min=0, max=20, help="Percentage of Ray's actor calls that are lost each way.")
]
Orders = Annotated[
    Literal["retail", "append", "mixed"],
    typer.Option(help="The shop's orders, list appends, or both as flows in one app."),
]
AsFlow = Annotated[
    bool, typer.Option("--flow", help="Run the orders as flows, some of which wait for an event.")
]
AppPath = Annotated[
    str | None,
    typer.Option("--app", metavar="MODULE:ATTRIBUTE", help="App to run; default: the workload's."),
]


cli.add_typer(load_cli, name="load", rich_help_panel=TEST_PANEL)


@cli.command("chaos", rich_help_panel=TEST_PANEL)
def break_deployment(  # noqa: PLR0917 - typer reads the options from the parameters
    minutes: Minutes = 1.0,
    nodes: Nodes = None,
    zombies: Zombies = None,
    partitions: Partitions = None,
    failovers: Failovers = None,
    lag_ms: Lag = 0,
    seed: Annotated[
        int, typer.Option(help="Seed of the fault plan, the orders and simulated failures.")
    ] = 1,
    data: KeptData = None,
    faults: Faults = None,
    shards: Annotated[int, typer.Option(min=1, max=64, help="Number of shards.")] = 2,
    concurrency: Annotated[int, typer.Option(min=1, max=100_000, help="Orders in flight.")] = 128,
    lines: Annotated[str, typer.Option(metavar="MIN-MAX", help="Lines per order.")] = "1-3",
    transport: Over = Transport.DIRECT,
    disk_mb: DiskSize = None,
    rpc_percent: LostCalls = 0,
    app: AppPath = None,
    workload: Orders = "retail",
    serializable: Serializable = False,  # noqa: FBT002
    flow: AsFlow = False,  # noqa: FBT002
    as_json: Json = False,  # noqa: FBT002
) -> None:
    """Inject faults into a deployment under load, recover, check everything; exit 0 if all is ok.

    Example: raytx chaos --minutes 5 --seed 7 --faults kill,stop
    """
    parse_lines(lines)
    with report_errors(as_json=as_json), quiet_stdout():
        # Ray takes a second to import: only where it is needed, so that --help stays fast
        from raytx.loadgen.chaos.campaign import ChaosOptions, run_campaign  # noqa: PLC0415
        from raytx.loadgen.chaos.faults import choose_fault  # noqa: PLC0415

        options = ChaosOptions(
            app=app,
            workload=workload,
            serializable=serializable,
            flow=flow,
            seed=seed,
            data=data,
            shards=shards,
            concurrency=concurrency,
            lines=lines,
            transport=transport,
            minutes=minutes,
            faults=faults,
            disk_mb=disk_mb,
            rpc_percent=rpc_percent,
            failovers=failovers,
            lag_ms=lag_ms,
            nodes=nodes,
            zombies=zombies,
            partitions=partitions,
        )
        report = run_campaign(choose_fault(options), Console(emoji=False, stderr=True))
    if as_json:
        typer.echo(json.dumps(report.to_json()))
    else:
        Console(emoji=False, file=sys.stdout).print(report.render())
    raise typer.Exit(0 if report.ok else 1)


@cli.command(rich_help_panel=TEST_PANEL)
def demo(
    data: KeptData = None,
    seed: Annotated[int, typer.Option(help="Seed of the orders and declined payments.")] = 1,
    serializable: Serializable = False,  # noqa: FBT002
) -> None:
    """Place a shop's orders, kill a shard midway, recover and audit; exit 0 if all is ok.

    Example: raytx demo --seed 7
    """
    out = Console(emoji=False, file=sys.stdout)
    with report_errors(as_json=False), quiet_stdout():
        from raytx.loadgen.demo import run_demo  # noqa: PLC0415 - as above

        summary = run_demo(
            example_app("retail", serializable=serializable), out, data=data, seed=seed
        )
    raise typer.Exit(0 if summary.ok else 1)


def main() -> None:
    cli()


if __name__ == "__main__":
    main()
