"""Collects everything that the page Waiting lists, for all services or for one."""

from collections.abc import Mapping, Sequence
from typing import Final, NamedTuple

from raytx.admin.health.service_trouble import Blocked, blocked_counts, blocked_in
from raytx.admin.transactions.waits import LockWaiter, awaited_deciders, lock_waiters
from raytx.orchestrator.transaction_log.queries import Backlog, WaitingSteps
from raytx.wire.statuses import BLOCKED_LISTED_MAX, ActorStatus

_DECIDING: Final = "its database commits last, and must first say whether it has"


class Waits(NamedTuple):
    """`is_complete` is false unless all shards have reported the waits that only they know."""

    blocked: list[Blocked]
    # By service. Only the oldest of these transactions are in `blocked`.
    blocked_counts: dict[str, int]
    steps: list[WaitingSteps]
    locks: list[LockWaiter]
    # By "service.operation".
    deferred: Mapping[str, int]
    parked: int
    is_complete: bool

    @property
    def is_empty(self) -> bool:
        return not (self.blocked or self.steps or self.locks or self.deferred or self.parked)


def waits_of(statuses: Sequence[ActorStatus], backlog: Backlog, service: str = "") -> Waits:
    def is_wanted(name: str) -> bool:
        return service in ("", name)

    blocked = blocked_in(statuses)
    counts = blocked_counts(statuses)
    known = {(one.transaction, one.service) for one in blocked}
    for name, transactions in awaited_deciders(statuses).items():
        others = [one for one in transactions if (one, name) not in known]
        blocked += [Blocked(one, "", name, 0, "", _DECIDING) for one in others]
        counts[name] += len(others)
    shards = [status for status in statuses if status.name.startswith("shard-")]
    deferred = backlog.deferred.items()
    return Waits(
        blocked=sorted(one for one in blocked if is_wanted(one.service))[:BLOCKED_LISTED_MAX],
        blocked_counts={name: count for name, count in sorted(counts.items()) if is_wanted(name)},
        steps=[one for one in backlog.waiting if is_wanted(one.service)],
        locks=[one for one in lock_waiters(statuses) if is_wanted(one.service)],
        deferred={name: count for name, count in deferred if is_wanted(name.partition(".")[0])},
        parked=sum(count for (name, _), count in backlog.parked.items() if is_wanted(name)),
        is_complete=bool(shards) and all(map(_reports_waits, shards)),
    )


def _reports_waits(shard: ActorStatus) -> bool:
    return shard.state == "serving" and shard.blocked is not None
