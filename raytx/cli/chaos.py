"""`raytx chaos`."""

from dataclasses import dataclass
from typing import Any

import typer
from rich.console import Console

from raytx.cli.load import KeptData, show
from raytx.cli.options import Json
from raytx.cli.output import report_errors, reserve_stdout
from raytx.loadgen.chaos.options import ChaosOptions
from raytx.loadgen.workloads.retail import parse_lines


# Typer reads the options from the fields, and runs the command by calling the class.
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

            report = run_campaign(self.choose(), Console(emoji=False, stderr=True))
        show(report, as_json=self.as_json)
        raise typer.Exit(0 if report.ok else 1)

    def choose(self) -> Any:
        from raytx.loadgen.chaos.faults import choose_fault  # noqa: PLC0415 - as above

        return choose_fault(self)
