"""The pages that show something; the operator actions are in `actions.py`."""

from __future__ import annotations

from typing import TYPE_CHECKING

from starlette.responses import RedirectResponse

from raytx.orchestrator.console.actions import offered_for
from raytx.orchestrator.console.alerts import alerts_of, breakers_of
from raytx.orchestrator.console.filters import LIMIT_MAX, TEXT_LENGTH_MAX, filters_of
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
from raytx.orchestrator.console.queries import PARKED_MAX
from raytx.orchestrator.console.recent_metrics import MetricsWindow, plots
from raytx.orchestrator.console.svg import picture

if TYPE_CHECKING:
    from collections.abc import Callable

    from starlette.requests import Request
    from starlette.responses import Response

    from raytx.orchestrator.console.alerts import Alert
    from raytx.orchestrator.console.site import Site

STATES = ("open", "preparing", "committing", "committed", "aborting", "aborted")
FAILURES_MAX = 5


def overview(site: Site, request: Request) -> Response:
    """What is wrong, what failed last, and how every saga is doing."""
    sample, window = site.agent.latest(), site.agent.window()
    observed = site.queries.observed(sample.statuses if sample else [])
    found = alerts_of(site.agent.status, observed, site.queries.place.data)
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
        plots=plots(site.agent.metrics.points(), site.now_ms()),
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
    sample, deployed = site.agent.latest(), site.queries.deployed()
    return site.render(
        request,
        "services.html",
        statuses={status["role"]: status for status in sample.statuses} if sample else {},
        deployed=deployed,
        pauses=site.queries.pauses(),
        breakers=breakers_of(sample.statuses if sample else []),
        columns=SERVICE_COLUMNS,
        cells=service_cells(site.agent.window(), deployed.services),
        blanks=[UNKNOWN] * len(SERVICE_COLUMNS),
    )


def shards(site: Site, request: Request) -> Response:
    """The state of the shards and the transaction log."""
    sample, window = site.agent.latest(), site.agent.window()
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
