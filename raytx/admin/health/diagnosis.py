"""Applies one pure rule per problem to the observed state of a deployment.

A rule also says which parts its problem disrupts or depends on, so that `incidents` can group them.
"""

from collections.abc import Iterator, Sequence

from raytx.admin.health import deployment_rules, order_rules, service_rules
from raytx.admin.health.advice import Advice, Severity, urgency
from raytx.admin.health.observation import Observed

RULES = (
    deployment_rules.database_away,
    deployment_rules.held_sales,
    deployment_rules.lost_commits,
    deployment_rules.unreachable,
    deployment_rules.refused,
    deployment_rules.full_disk,
    service_rules.simulated_faults,
    service_rules.timed_faults,
    order_rules.jumps,
    service_rules.breakers,
    service_rules.rate_limits,
    service_rules.thread_queues,
    service_rules.hung_calls,
    service_rules.own_databases,
    order_rules.overdue,
    deployment_rules.deploying,
    order_rules.aborting,
    order_rules.nearly_all_abort,
    order_rules.refusals,
    deployment_rules.recovering,
    order_rules.parked,
    order_rules.forgotten,
    order_rules.failing,
    order_rules.deferred,
    order_rules.crowded,
    order_rules.schedules,
    order_rules.undone,
    service_rules.hazards,
    service_rules.in_doubt,
    service_rules.lock_waits,
    service_rules.held_keys,
    order_rules.unfinished,
    deployment_rules.restarting,
    deployment_rules.unguarded,
    deployment_rules.paused,
    deployment_rules.pinned,
    deployment_rules.unauthenticated,
)
_STANDSTILLS = (order_rules.overdue, service_rules.in_doubt, order_rules.unfinished)


def advise(observed: Observed) -> list[Advice]:
    return sorted(apply_rules(observed), key=lambda advice: urgency(advice.severity))


def apply_rules(observed: Observed) -> Iterator[Advice]:
    """Yield the problems in the order of `RULES`, in which causes precede their consequences."""
    # Open transactions are expected to stand still during an inspection.
    expected = _STANDSTILLS if observed.is_inspected else ()
    for rule in RULES:
        if rule not in expected:
            yield from (advice._replace(rule=rule.__name__) for advice in rule(observed))


def is_healthy(observed: Observed, advice: Sequence[Advice]) -> bool:
    """Whether `raytx status --check` passes. It fails even while an actor is only recovering."""
    return all(actor.state == "serving" for actor in observed.actors) and not any(
        item.severity is Severity.BAD for item in advice
    )
