"""`raytx demo`."""

from typing import Annotated

import typer
from rich.console import Console

from raytx.cli.load import InProcess, KeptData
from raytx.cli.output import reserve_stdout, result_stream
from raytx.loadgen.workloads.apps import SHOP_APP


def demo(
    data: KeptData = None,
    seed: Annotated[int, typer.Option(help="Seed of the orders and declined payments.")] = 1,
    in_process: InProcess = False,  # noqa: FBT002
) -> None:
    """Place a shop's orders, kill a shard midway, recover and audit; exit 0 if all checks pass.

    Example: raytx demo --seed 7
    """
    with reserve_stdout():
        from raytx.loadgen.demo import run_demo  # noqa: PLC0415 - it imports Ray

        summary = run_demo(
            SHOP_APP,
            Console(emoji=False, file=result_stream()),
            data=data,
            seed=seed,
            in_process=in_process,
        )
    raise typer.Exit(0 if summary.ok else 1)
