"""The `raytx` command: the general commands for the shop, plus load, chaos and demo."""

import gc
from dataclasses import dataclass
from pathlib import Path
from typing import Annotated, Any

import typer
from rich.console import Console
from typer.core import TyperGroup

from raytx.cli.commands import build_cli
from raytx.cli.load import InProcess, load_cli, show
from raytx.cli.options import Json, parse_data
from raytx.cli.output import report_errors, reserve_stdout, result_stream
from raytx.loadgen.chaos.options import ChaosOptions
from raytx.loadgen.workloads.apps import SHOP_APP, example_app
from raytx.loadgen.workloads.retail import parse_lines


class PlainFlags(TyperGroup):
    """A root command whose help omits `<bool>`, which would suggest that a flag takes a value."""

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
# The heading of `raytx --help` that also lists `raytx test`.
TEST_PANEL = "Test"
KeptData = Annotated[
    Path | None,
    typer.Option(
        metavar="DIR",
        parser=parse_data,
        help="Data directory or postgresql:// URL, which is kept; default: a temporary one.",
    ),
]

cli = build_cli(DEFAULT_APP)
cli.info.cls = PlainFlags
cli.add_typer(load_cli, name="load", rich_help_panel=TEST_PANEL)


# Typer reads the options from the fields, and runs the command by calling the class.
@cli.command("chaos", rich_help_panel=TEST_PANEL)
@dataclass(frozen=True, kw_only=True)
class ChaosCommand(ChaosOptions):
    """Inject faults under load and verify that the deployment recovers; exit 0 if all checks pass.

    Example: raytx chaos --minutes 5 --seed 7 --faults kill,stop
    """

    data: KeptData = None
    as_json: Json = False

    def __post_init__(self) -> None:
        with report_errors(as_json=self.as_json), reserve_stdout():
            parse_lines(self.lines)
            # Ray takes a second to import, so import it only here to keep --help fast.
            from raytx.loadgen.chaos.campaign import run_campaign  # noqa: PLC0415
            from raytx.loadgen.chaos.faults import choose_fault  # noqa: PLC0415

            report = run_campaign(choose_fault(self), Console(emoji=False, stderr=True))
        show(report, as_json=self.as_json)
        raise typer.Exit(0 if report.ok else 1)


@cli.command(rich_help_panel=TEST_PANEL)
def demo(
    data: KeptData = None,
    seed: Annotated[int, typer.Option(help="Seed of the orders and declined payments.")] = 1,
    in_process: InProcess = False,  # noqa: FBT002
) -> None:
    """Place a shop's orders, kill a shard midway, recover and audit; exit 0 if all checks pass.

    Example: raytx demo --seed 7
    """
    with report_errors(as_json=False), reserve_stdout():
        from raytx.loadgen.demo import run_demo  # noqa: PLC0415 - as above

        summary = run_demo(
            example_app("retail", serializable=True, flow=True),
            Console(emoji=False, file=result_stream()),
            data=data,
            seed=seed,
            in_process=in_process,
        )
    raise typer.Exit(0 if summary.ok else 1)


def main() -> None:
    # Collecting the imported modules at exit would take a quarter of a short command's time.
    gc.freeze()
    cli()


if __name__ == "__main__":
    main()
