"""Names the parts of a deployment that a problem can disrupt or depend on."""

from raytx.admin.health.failing_steps import failing_in
from raytx.admin.health.observation import Observed, breakers_of
from raytx.deploy.databases.open_votes import database_reports
from raytx.wire.statuses import ActorStatus

SERVICE_ACTOR_PREFIX = "service-"
# The parts on which every transaction depends. The others are services, flows and databases.
STORAGE = "storage"
ACTORS = "actors"
LOSS = "loss"


def outages(observed: Observed) -> list[str]:
    """Return the parts that may hold up any transaction, if they are disrupted."""
    down = [name for name, one in breakers_of(observed.actors).items() if one.state != "closed"]
    down += [name for name, one in database_reports(observed.actors).items() if one.problem]
    silent = [actor for actor in observed.actors if actor.state != "serving"]
    return [STORAGE, ACTORS, *map(service_part, down), *map(part_of, silent)]


def delays(observed: Observed) -> list[str]:
    """Also name the services that keep transactions undecided, and so keep others waiting."""
    pauses = map(pause_part, observed.paused_services)
    return [*outages(observed), *failing_at(observed, is_decided=False), *pauses]


def failing_at(observed: Observed, *, is_decided: bool) -> list[str]:
    failures = failing_in(observed.actors)
    return [service_part(one.service) for one in failures if one.is_decided == is_decided]


def service_part(name: str) -> str:
    return f"service {name}"


def pause_part(service: str) -> str:
    return f"pause of {service}"


def database_part(service: str) -> str:
    return f"database of {service}"


def locks_part(service: str) -> str:
    return f"locks at {service}"


def aborts_part(flow: str, code: str) -> str:
    return f"aborts of {flow} with {code}"


def part_of(actor: ActorStatus) -> str:
    return service_part(log_role(actor)) if actor.name.startswith(SERVICE_ACTOR_PREFIX) else ACTORS


def log_role(actor: ActorStatus) -> str:
    return actor.name.removeprefix(SERVICE_ACTOR_PREFIX)
