"""Says what is wrong with each service, and which transactions wait for it.

A service's actor keeps serving while all of its steps fail, so the actor's state does not tell.
"""

from collections import Counter
from collections.abc import Iterator, Mapping, Sequence
from typing import NamedTuple

from raytx.admin.health.failing_steps import failing_in
from raytx.admin.health.observation import breakers_of
from raytx.deploy.databases.open_votes import database_reports
from raytx.values.redaction import redact
from raytx.wire.statuses import ActorStatus
from raytx.wire.timed_faults import FaultKind


class Blocked(NamedTuple):
    """A transaction that waits for a service. The message is redacted."""

    transaction: str
    step: str
    service: str
    attempts: int
    code: str
    message: str


class ServiceTrouble(NamedTuple):
    """`state` is "failing" or, if a rehearsed fault has not made any step fail yet, "faulty"."""

    state: str
    reason: str


def blocked_in(statuses: Sequence[ActorStatus]) -> list[Blocked]:
    """Return the transactions that the shards name, the oldest first."""
    return sorted(
        Blocked(
            one.transaction, one.step, work.service, one.attempts, work.code, redact(one.message)
        )
        for status in statuses
        for work in status.blocked or ()
        for one in work.oldest
    )


def blocked_counts(statuses: Sequence[ActorStatus], code: str | None = None) -> Counter[str]:
    """Count all the transactions that wait for each service, or only those with one code."""
    counts = Counter[str]()
    for status in statuses:
        for work in status.blocked or ():
            if code in (None, work.code):
                counts[work.service] += work.transactions
    return counts


def troubles_of(statuses: Sequence[ActorStatus]) -> dict[str, ServiceTrouble]:
    """Return the most telling sign of trouble for each service that has any."""
    found: dict[str, ServiceTrouble] = {}
    for service, reason in _failures(statuses):
        found.setdefault(service, ServiceTrouble("failing", redact(reason)))
    for service, values in _simulated_faults(statuses):
        found.setdefault(
            service, ServiceTrouble("faulty", f"simulates faults: {faults_text(values)}")
        )
    return found


def faults_text(values: Mapping[str, float]) -> str:
    return ", ".join(f"{name}={value:g}" for name, value in values.items() if name != "seed")


def _failures(statuses: Sequence[ActorStatus]) -> Iterator[tuple[str, str]]:
    for service, database in database_reports(statuses).items():
        if database.problem:
            yield service, database.problem
    for service, breaker in breakers_of(statuses).items():
        if breaker.state != "closed":
            yield service, breaker.last_error
    for step in sorted(failing_in(statuses), key=lambda step: -step.attempts):
        yield step.service, f"{step.code}: {step.message}"


def _simulated_faults(statuses: Sequence[ActorStatus]) -> Iterator[tuple[str, Mapping[str, float]]]:
    for status in statuses:
        if status.faults:
            yield status.role, status.faults
        for report in status.timed_faults:
            if report.fault.kind is FaultKind.SIMULATED and report.fault.actor == status.name:
                yield status.role, report.fault.values
