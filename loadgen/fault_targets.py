"""Check, before anything is started, that the deployment of a plan can have its faults."""

from collections.abc import Iterator, Sequence

from raytx.application.app import load_app
from raytx.errors import config_error, invalid_input
from raytx.loadgen.load_plan import LoadPlan
from raytx.rpc.transport import LOG_ACTOR, service_actor, shard_actor
from raytx.storage.engines import place_at
from raytx.wire.timed_faults import FaultKind


def check_targets(plan: LoadPlan) -> None:
    """Raise E_CONFIG or E_INVALID_INPUT for an unknown actor, or one that has no process."""
    if not plan.fault_option:
        return
    running = place_at(plan.data).running()
    if running is None or running.state == "stopping":
        services = list(load_app(plan.app).by_service)
        shards = plan.settings().shards
        is_one_process = plan.in_process
    else:
        services = list(running.services)
        shards = running.shards
        is_one_process = running.is_without_ray
    if unknown := plan.faults.keys() - set(services):
        raise config_error(
            f"--fault: the app has no service {', '.join(sorted(unknown))}: choose from "
            f"{', '.join(services)}"
        )
    for problem in _unknown_actors(plan, services, shards):
        raise invalid_input(problem)
    if is_one_process and plan.needs_processes:
        remedy = "choose another --data" if running else "drop --in-process"
        raise config_error(
            f"{plan.fault_option}: a kill or a freeze needs a process for each actor, but the "
            f"deployment on {plan.data} runs in a single process: {remedy}, or use a partition"
        )


def actors_of(services: Sequence[str], shards: int) -> list[str]:
    """Return the actors as `--at` names them. A service that is called "log" needs its prefix."""
    names = (service_actor(name) if name == LOG_ACTOR else name for name in services)
    return [LOG_ACTOR, *names, *map(shard_actor, range(shards))]


def _unknown_actors(plan: LoadPlan, services: Sequence[str], shards: int) -> Iterator[str]:
    actors = actors_of(services, shards)
    for fault in plan.timeline:
        if fault.kind is FaultKind.SIMULATED:
            if fault.actor not in services:
                known = ", ".join(services)
                yield f"--at {fault}: the app has no service {fault.actor}: choose from {known}"
        elif fault.actor not in (*actors, *map(service_actor, services)):
            yield f"--at {fault}: there is no actor {fault.actor}: choose from {', '.join(actors)}"
