"""Describes what transactions are waiting for: locks, events and timers.

Lock waiters exist only in the memory of a running service. Keys and event items are users' text,
so they are redacted here, except for the item that a program needs to send the event.
"""

from collections.abc import Iterable, Sequence
from typing import Any, NamedTuple

from raytx.admin.number_text import format_duration, plural
from raytx.deploy.databases.open_votes import database_reports
from raytx.limits import clipped
from raytx.telemetry.metrics import total
from raytx.values.redaction import redact
from raytx.wire.ids import is_id
from raytx.wire.messages import A_CONNECTION, A_ROW, A_WORKER, FlowWait
from raytx.wire.statuses import ActorStatus

_LINES_MAX = 5
_QUOTED_CHARS_MAX = 80
_NOT_KEYS = {
    None: "pending writes",
    A_ROW: "a row or table",
    A_CONNECTION: "a connection",
    A_WORKER: "a worker of the web app",
}


class LockWaiter(NamedTuple):
    """A step that waits for a lock.

    `holder` is the transaction that holds the lock or is ahead of the step in the queue. In a
    service's own database, it may instead describe another program.
    """

    service: str
    transaction: str
    step: str
    # None if the step has voted, but its vote rests on the pending writes of `holder`.
    key: str | None
    holder: str
    since_ms: int
    # Whether the flow has given up its own holds and calls until the key is free.
    stands_aside: bool = False

    @property
    def lock(self) -> str:
        return describe_awaited(self.key)

    @property
    def is_held_by_transaction(self) -> bool:
        return self.key != A_ROW or is_id(self.holder)

    def describe(self, now_ms: int) -> str:
        waited = format_duration(max(now_ms - self.since_ms, 0))
        aside = ", and stands aside" if self.stands_aside else ""
        return (
            f"{self.transaction} step {self.step} has waited {waited} for {self.lock} at "
            f"{self.service}, held by {self.holder}{aside}"
        )


def lock_waiters(statuses: Iterable[ActorStatus]) -> list[LockWaiter]:
    """Return the waiters that the actors report, the longest wait first.

    Shards report more waiters than services do. If a shard and a service report the same waiter,
    the service's report is used, because the service knows the current holder.
    """
    found = {}
    for status in sorted(statuses, key=lambda status: status.name.startswith("service-")):
        for wait in status.lock_waits:
            found[wait.transaction, wait.step] = LockWaiter(
                wait.service or status.role,
                wait.transaction,
                wait.step,
                redact(wait.key),
                wait.holder,
                wait.since_ms,
                wait.stands_aside,
            )
    return sorted(found.values(), key=lambda wait: wait.since_ms)


def lock_wait_lines(statuses: Sequence[ActorStatus], now_ms: int) -> list[str]:
    waiters = lock_waiters(statuses)
    if not waiters:
        return []
    count = max(
        int(sum(total(status.figures, "lock_waiters") for status in statuses)), len(waiters)
    )
    longest = f"; the {_LINES_MAX} longest waits" if count > _LINES_MAX else ""
    lines = [f"  {waiter.describe(now_ms)}" for waiter in waiters[:_LINES_MAX]]
    return [f"{plural(count, 'step')} waiting for a lock{longest}:", *lines]


def hold_lines(statuses: Iterable[ActorStatus]) -> list[str]:
    counts = sorted(holds_by_service(statuses).items())
    return [f"{plural(count, 'flow')} with holds at {service}" for service, count in counts]


def database_lines(statuses: Iterable[ActorStatus]) -> list[str]:
    return [
        f"{service} uses {database.name}: {database.open} open, {database.waiting} "
        f"waiting, {database.prepared} prepared"
        for service, database in database_reports(statuses).items()
    ]


def awaited_deciders(statuses: Iterable[ActorStatus]) -> dict[str, list[str]]:
    """Return the transactions that wait for the answer of each service with `commits_last`."""
    found: dict[str, list[str]] = {}
    for status in statuses:
        for service, transactions in status.awaited_deciders.items():
            found.setdefault(service, []).extend(transactions)
    return dict(sorted(found.items()))


def decider_lines(statuses: Sequence[ActorStatus]) -> list[str]:
    reports = database_reports(statuses)
    lines = []
    for service, transactions in awaited_deciders(statuses).items():
        address = f" ({reports[service].name})" if service in reports else ""
        count = plural(len(transactions), "transaction")
        lines.append(f"{count} waiting for {describe_decider(service + address)}")
    return lines


def describe_decider(service: str) -> str:
    return f"the database of {service}, which commits last and must first say whether it has"


def holds_by_service(statuses: Iterable[ActorStatus]) -> dict[str, int]:
    counts = {status.role: int(total(status.figures, "holds")) for status in statuses}
    return {service: count for service, count in counts.items() if count}


def describe_lock(key: str | None) -> str:
    return "a range of keys" if key is None else f"key {quoted(key)}"


def describe_awaited(key: str | None) -> str:
    return _NOT_KEYS.get(key) or describe_lock(key)


def awaited(wait: FlowWait) -> str:
    """Name what a flow waits for, such as `approval`, `approval "line 2"` or `a timer`."""
    return " or ".join(event_name(event, wait.item) for event in wait.events) or "a timer"


def event_name(event: str, item: str) -> str:
    return f"{event} {quoted(item)}" if item else event


def wait_json(wait: FlowWait | None) -> dict[str, Any] | None:
    if wait is None:
        return None
    found = {"event": wait.event, "item": wait.item}
    times = {"since_ms": wait.since_ms, "until_ms": wait.until_ms}
    return {**found, **times, **({"any_of": list(wait.any_of)} if wait.any_of else {})}


def quoted(text: str) -> str:
    """Quote a user's text on one line, redacted and shortened."""
    shown = clipped(redact(text), _QUOTED_CHARS_MAX)
    return '"' + shown.replace("\n", "\\n").replace("\t", "\\t").replace('"', '\\"') + '"'
