"""The console's read-only pages, and the alerts on its overview."""

from __future__ import annotations

import re
import threading
from typing import TYPE_CHECKING, Any, NamedTuple

from starlette.responses import RedirectResponse

from raytx.orchestrator.admin import health
from raytx.orchestrator.console.actions import offered_for
from raytx.orchestrator.console.charts import MetricsWindow, picture, plots
from raytx.orchestrator.console.connection import ConnectionState
from raytx.orchestrator.console.formatting import (
    SAGA_COLUMNS,
    SERVICE_COLUMNS,
    SHARD_COLUMNS,
    UNKNOWN,
    log_metrics,
    overview_metrics,
    saga_metrics,
    service_cells,
    shard_cells,
)
from raytx.orchestrator.console.queries import LIMIT_MAX, PARKED_MAX, TEXT_LENGTH_MAX, filters_of

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence

    from starlette.requests import Request
    from starlette.responses import Response

    from raytx.orchestrator.admin.health import Observed
    from raytx.orchestrator.console.connection import ConnectionStatus
    from raytx.orchestrator.console.site import Site

STATES = ("open", "preparing", "committing", "committed", "aborting", "aborted")
FAILURES_MAX = 5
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


def overview(site: Site, request: Request) -> Response:
    """What is wrong, what failed last, and how every saga is doing."""
    sample, window = site.connection.latest(), site.connection.window()
    observed = site.queries.observed(sample.statuses if sample else [])
    found = alerts_of(site.connection.status, observed, site.queries.place.data)
    alerts = site.first_seen.dated(found, site.now_ms())
    return site.render(
        request,
        "overview.html",
        alerts=alerts,
        headline=_headline(alerts),
        backlog=observed.backlog,
        metrics=overview_metrics(window),
        is_readable=not observed.unreadable,
        failures=[] if observed.unreadable else site.queries.failures(FAILURES_MAX),
        saga_columns=SAGA_COLUMNS,
        sagas=saga_metrics(
            window, MetricsWindow(None, sample) if sample else None, site.queries.deployed().sagas
        ),
        plots=plots(site.connection.metrics.points(), site.now_ms()),
    )


def search(site: Site, request: Request) -> Response:
    """The transaction with an id or key, or a list if there are several."""
    text = request.query_params.get("text", "").strip()
    if not text:
        return RedirectResponse("/transactions", 303)
    found = site.queries.search(text) if len(text) <= TEXT_LENGTH_MAX else []
    if len(found) == 1:
        return RedirectResponse(f"/transactions/{found[0]}", 303)
    return site.render(
        request,
        "search.html",
        200 if found else 404,
        text=text[:TEXT_LENGTH_MAX],
        found=site.queries.briefs(found),
    )


def transactions(site: Site, request: Request) -> Response:
    """A page of the list, the newest first; the next one begins after the last id."""
    filters = filters_of(request.query_params)
    query = site.queries.with_known_names(filters.query(limit=filters.limit + 1))
    filters = filters._replace(
        saga=query.saga or "", service=query.service or "", code=query.code or ""
    )
    found = site.queries.find(query)
    has_times = bool(filters.since or filters.until)
    return site.render(
        request,
        "transactions.html",
        filters=filters,
        # Typed times keep their zone when another reader opens the address
        filter_zone=(filters.zone or "UTC") if has_times else site.zone_name(request),
        found=found[: filters.limit],
        more=len(found) > filters.limit,
        states=STATES,
        deployed=site.queries.deployed(),
        hint="" if found else site.queries.unknown_code_hint(filters.code),
        offered=offered_for(site, filters) if filters.restrict else [],
    )


def transaction(site: Site, request: Request) -> Response:
    """One transaction: why it failed, what can be done, and where its time went."""
    found = site.queries.timeline(request.path_params["transaction"])
    return site.render(
        request,
        "transaction.html",
        found=found,
        tracebacks=site.queries.tracebacks(found),
        picture=picture(found, site.now_ms()),
    )


def parked(site: Site, request: Request) -> Response:
    """The steps that need an operator."""
    found, more = site.queries.parked()
    return site.render(request, "parked.html", found=found, more=more, shown=PARKED_MAX)


def services(site: Site, request: Request) -> Response:
    """The state of every service and saga."""
    sample, deployed = site.connection.latest(), site.queries.deployed()
    return site.render(
        request,
        "services.html",
        statuses={status["role"]: status for status in sample.statuses} if sample else {},
        deployed=deployed,
        pauses=site.queries.pauses(),
        breakers=breakers_of(sample.statuses if sample else []),
        columns=SERVICE_COLUMNS,
        cells=service_cells(site.connection.window(), deployed.services),
        blanks=[UNKNOWN] * len(SERVICE_COLUMNS),
    )


def shards(site: Site, request: Request) -> Response:
    """The state of the shards and the transaction log."""
    sample, window = site.connection.latest(), site.connection.window()
    statuses = [
        status
        for status in (sample.statuses if sample else [])
        if status["role"] in ("log", "orchestrator")
    ]
    return site.render(
        request,
        "shards.html",
        statuses=statuses,
        facts=site.queries.log_facts(),
        metrics=log_metrics(window),
        columns=SHARD_COLUMNS,
        cells=shard_cells(
            window, [status["name"] for status in statuses if status["role"] == "orchestrator"]
        ),
        blanks=[UNKNOWN] * len(SHARD_COLUMNS),
    )


def operator_actions(site: Site, request: Request) -> Response:
    """What operators did, when and why."""
    return site.render(
        request,
        "acts.html",
        found=site.queries.operator_actions(LIMIT_MAX),
        shown=LIMIT_MAX,
        pauses=site.queries.pauses(),
    )


def _headline(alerts: list[Alert]) -> str:
    problems = sum(one.severity != "info" for one in alerts)
    if problems:
        return f"{problems} problem{'s' if problems > 1 else ''}"
    return "Connecting" if alerts else "No problems"


ROUTES: dict[str, Callable[[Site, Request], Response]] = {
    "/": overview,
    "/search": search,
    "/transactions": transactions,
    "/transactions/{transaction}": transaction,
    "/parked": parked,
    "/services": services,
    "/shards": shards,
    "/acts": operator_actions,
}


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
