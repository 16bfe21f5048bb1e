"""Names the process that limits a deployment's throughput, and the setting that helps.

A process counts as the limit once it uses 70% of a core. The machine is judged by all of its cores,
so a container's CPU quota goes unnoticed.
"""

from collections.abc import Sequence
from typing import Final, NamedTuple

from raytx.rpc.transport import LOG_ACTOR, service_of_worker
from raytx.telemetry.cpu_time import CpuUse, cpu_between
from raytx.wire.statuses import ActorStatus

# Python runs on one core at a time, and a process at its limit still waits for some syncs.
SATURATED_CORES: Final = 0.7
FULL_MACHINE: Final = 0.9
IDLE_CORES: Final = 0.05
GENERATOR: Final = "the load generator"
_NEITHER: Final = "more workers or shards will not help"
_GUIDE: Final = "docs/how-to/scale-up.md"


class Bottleneck(NamedTuple):
    """The busiest process, and the cores that it uses. `setting` is "workers", "shards" or ""."""

    process: str
    cores: float
    setting: str
    advice: str


def cpu_by_actor(before: Sequence[ActorStatus], after: Sequence[ActorStatus]) -> dict[str, CpuUse]:
    earlier = {status.name: status for status in before}
    uses = ((now.name, cpu_between(earlier.get(now.name, ActorStatus()), now)) for now in after)
    return {name: use for name, use in uses if use}


def find_bottleneck(
    before: Sequence[ActorStatus], after: Sequence[ActorStatus], generator_cores: float = 0.0
) -> Bottleneck | None:
    """Judge the time between two readings. Return None if the deployment was idle."""
    uses = cpu_by_actor(before, after)
    name = max(uses, key=lambda actor: uses[actor].cores, default="")
    if not name or uses[name].cores < IDLE_CORES:
        return None
    (cores, machine) = uses[name]
    (setting, remedy) = _remedy(name, after)
    if len({(status.node, status.pid) for status in after}) == 1:
        name = "the deployment's one process"
        setting = ""
        remedy = f"{_NEITHER}: run it on Ray"
    elif generator_cores > cores:
        name = GENERATOR
        cores = generator_cores
        setting = ""
        remedy = "raise --processes"
    use = f"{name} uses {cores:.0%} of a core"
    if machine >= FULL_MACHINE:
        setting = ""
        advice = f"{use}, and its machine has no idle core: {_NEITHER} until you add cores or nodes"
    elif cores >= SATURATED_CORES:
        advice = f"{use}, and limits throughput: {remedy}"
    else:
        setting = ""
        advice = (
            f"no process is at its limit (the busiest, {name}, uses {cores:.0%} of a core), so "
            f"{_NEITHER}: the load is light, or it waits for locks, connections, disks or providers"
        )
    return Bottleneck(name, round(cores, 2), setting, advice)


def _remedy(actor: str, statuses: Sequence[ActorStatus]) -> tuple[str, str]:
    if actor.startswith("shard-"):
        return "shards", "raise the setting `shards`"
    if actor == LOG_ACTOR:
        return "", f"{_NEITHER}; use one deployment for each group of tenants ({_GUIDE})"
    own = next(status for status in statuses if status.name == actor)
    service = service_of_worker(actor) or own.role
    has_workers = any(service_of_worker(status.name) == service for status in statuses)
    if service_of_worker(actor) or (own.database and not has_workers):
        return "workers", f"raise `workers` in the class of service {service}"
    return "", f"{_NEITHER}; divide service {service} by key ({_GUIDE})"
