"""Choose the chaos run for the options of `raytx chaos`."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from pathlib import Path
from typing import TypedDict, Unpack

from rich.console import Console

from raytx.loadgen.chaos.campaign import ROUND_S
from raytx.loadgen.chaos.failovers import FailoverOptions, run_failovers
from raytx.loadgen.chaos.fault_plan import PLANNED, parse_kinds
from raytx.loadgen.chaos.killed_nodes import NodeOptions, run_nodes
from raytx.loadgen.chaos.lost_nodes import ZombieOptions, run_zombies
from raytx.loadgen.chaos.network_partitions import PartitionOptions, run_partitions
from raytx.loadgen.chaos.planned_faults import ChaosOptions, run_chaos
from raytx.loadgen.chaos.report import ChaosReport
from raytx.orchestrator.core.settings import Transport
from raytx.orchestrator.errors import DefiniteError, ErrorCode


class Common(TypedDict):
    """Options of every run."""

    seed: int
    data: Path | None
    shards: int
    concurrency: int
    lines: str
    transport: Transport


def choose(
    app: str,
    *,
    minutes: float,
    faults: str | None,
    disk_mb: int | None,
    rpc_percent: int,
    nodes: int | None = None,
    zombies: int | None,
    partitions: int | None,
    failovers: int | None = None,
    lag_ms: int = 0,
    **common: Unpack[Common],
) -> Callable[[Console], ChaosReport]:
    """Return the run for the given options.

    Raises:
        DefiniteError: E_INVALID_INPUT when options exclude each other.
    """
    if lag_ms and not failovers:
        raise DefiniteError(ErrorCode.INVALID_INPUT, "--lag-ms needs --failovers")
    others = (common["data"], faults, disk_mb, rpc_percent, zombies, partitions)
    if (failovers and nodes) or ((failovers or nodes) and any(others)):
        raise DefiniteError(
            ErrorCode.INVALID_INPUT,
            f"--{'nodes' if nodes else 'failovers'} is a separate run on servers of its own: drop "
            "--data and the options for other faults",
        )
    if failovers:
        return partial(
            run_failovers, FailoverOptions(app=app, rounds=failovers, lag_ms=lag_ms, **common)
        )
    if zombies and partitions:
        raise DefiniteError(
            ErrorCode.INVALID_INPUT,
            "--zombies and --partitions are separate runs: drop one of them",
        )
    if nodes:
        rounds = max(round(minutes * 60 / ROUND_S), 1)
        return partial(run_nodes, NodeOptions(app=app, nodes=nodes, rounds=rounds, **common))
    if (zombies or partitions) and (faults or disk_mb or rpc_percent):
        raise DefiniteError(
            ErrorCode.INVALID_INPUT,
            "--faults, --disk-mb and --rpc-percent exclude --zombies and --partitions",
        )
    if zombies:
        return partial(run_zombies, ZombieOptions(app=app, rounds=zombies, **common))
    if partitions:
        return partial(run_partitions, PartitionOptions(app=app, rounds=partitions, **common))
    return partial(
        run_chaos,
        ChaosOptions(
            app=app,
            minutes=minutes,
            faults=parse_kinds(faults, PLANNED),
            disk_mb=disk_mb,
            rpc_percent=rpc_percent,
            **common,
        ),
    )
