"""Alerts, the first lines of the overview: what is wrong, since when, and what to do."""

from __future__ import annotations

import re
import threading
from typing import TYPE_CHECKING, Any, NamedTuple

from raytx.orchestrator.admin import health
from raytx.orchestrator.console.agent_client import ConnectionState

if TYPE_CHECKING:
    from collections.abc import Iterable, Iterator, Mapping, Sequence

    from raytx.orchestrator.admin.health import Observed
    from raytx.orchestrator.console.agent_client import ConnectionStatus

_SEVERITIES = ("bad", "warn", "info")
# The page with the details, by the health rule
_PAGES = {
    "unreachable": "/services",
    "refused": "/services",
    "recovering": "/services",
    "restarting": "/services",
    "breakers": "/services",
    "in_doubt": "/services",
    "refusals": "/shards",
    "full_disk": "/shards",
    "parked": "/parked",
    "overdue": "/transactions?state=preparing",
    "unfinished": "/transactions?state=open",
    "paused": "/acts",
}
# Rules that also hold while the deployment is down; then it is normal that nothing makes progress
_RULES_WHILE_DOWN = frozenset({"database_away", "lost_commits", "full_disk", "parked", "paused"})
_NUMBERS = re.compile(r"\d+")


class Alert(NamedTuple):
    """One problem.

    Args:
        name: identifies it from one look to the next.
        severity: bad, warn or info.
        problem: what is wrong.
        remedy: what to do.
        link: the page with the details, or "".
        since_ms: Unix ms; 0 = unknown.
        exact: whether it began at that time, or was first seen by this console.
    """

    name: str
    severity: str
    problem: str
    remedy: str
    link: str = ""
    since_ms: int = 0
    exact: bool = True


class FirstSeen:
    """Remembers when this console first saw each alert; thread-safe."""

    def __init__(self) -> None:
        self._first_ms: dict[str, int] = {}
        self._lock = threading.Lock()

    def dated(self, alerts: Iterable[Alert], now_ms: int) -> list[Alert]:
        """The present alerts with their times, the worst first; all others are forgotten."""
        found = list(alerts)
        with self._lock:
            self._first_ms = {one.name: self._first_ms.get(one.name, now_ms) for one in found}
            dated = [
                one
                if one.since_ms
                else one._replace(since_ms=self._first_ms[one.name], exact=False)
                for one in found
            ]
        return sorted(dated, key=lambda one: _SEVERITIES.index(one.severity))


def alerts_of(connection: ConnectionStatus, observed: Observed, data: str) -> Iterator[Alert]:
    """Everything that is wrong now.

    Args:
        connection: between console and deployment.
        observed: the deployment; without actors if they cannot be asked.
        data: the data directory, as a command names it.
    """
    yield from _connection_alerts(connection, data)
    for rule in health.RULES:
        name = rule.__name__
        if observed.actors or name in _RULES_WHILE_DOWN:
            for one in rule(observed):
                yield Alert(
                    f"{name} {_NUMBERS.sub('#', one.what)}",
                    one.severity.value,
                    one.what,
                    one.do,
                    _PAGES.get(name, ""),
                    _began_ms(name, one.what, observed),
                )


def breakers_of(statuses: Sequence[Mapping[str, Any]]) -> dict[str, Mapping[str, Any]]:
    """The worst circuit breaker of every service among all shards; of equals the oldest."""
    worst: dict[str, Mapping[str, Any]] = {}
    for status in statuses:
        for service, report in (status.get("breakers") or {}).items():
            worst[service] = max(worst.get(service, report), report, key=_badness)
    return worst


def _connection_alerts(connection: ConnectionStatus, data: str) -> Iterator[Alert]:
    if connection.state is ConnectionState.DOWN:
        yield Alert(
            "down",
            "bad",
            "The deployment is down. These pages are read-only.",
            f"start it: `raytx up --data {data}`",
            since_ms=connection.since_ms,
            exact=False,
        )
    elif connection.state is ConnectionState.LOST:
        yield Alert(
            "lost",
            "bad",
            f"The deployment cannot be reached: {connection.reason}",
            f"check it with `raytx status --data {data}`; the console keeps trying to connect",
            since_ms=connection.since_ms,
        )
    elif connection.state is ConnectionState.STARTING:
        yield Alert(
            "starting",
            "info",
            f"Not connected yet: {connection.reason}",
            "wait a few seconds",
            since_ms=connection.since_ms,
        )


def _began_ms(rule: str, what: str, observed: Observed) -> int:
    """When a problem began, if that is stored; otherwise 0."""
    if rule == "breakers":
        report = breakers_of(observed.actors).get(what.partition(" ")[0], {})
        return int(report.get("since_ms") or 0)
    if rule == "unfinished":
        return observed.now_ms - observed.backlog.oldest_unfinished_ms
    return 0


def _badness(report: Mapping[str, Any]) -> tuple[int, int]:
    return {"closed": 0, "half_open": 1, "open": 2}.get(report["state"], 0), -report["since_ms"]
