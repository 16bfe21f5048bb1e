"""The console's rendering, its read-only pages, and the alerts on its overview."""

import re
import threading
import time
from collections.abc import Callable, Iterable, Iterator, Sequence
from datetime import datetime
from functools import cache
from typing import Any, Final, NamedTuple
from urllib.parse import urlencode

from jinja2 import Environment
from msgspec.structs import asdict
from starlette.requests import Request
from starlette.responses import HTMLResponse, Response

from raytx.admin import number_text
from raytx.admin.deployed import open_log
from raytx.admin.health import diagnosis, observation
from raytx.admin.health.abort_kinds import abort_kind
from raytx.admin.health.advice import Incident, incidents
from raytx.admin.health.observation import Observed
from raytx.admin.health.schedules import schedule_reports
from raytx.admin.health.service_trouble import blocked_counts, troubles_of
from raytx.admin.number_text import UNKNOWN, number, plural, size, zone_of
from raytx.admin.timeline.history import finding_of, tracebacks_of, with_attempts, with_live_state
from raytx.admin.timeline.wording import for_people, remark_on
from raytx.admin.transactions.folding import order_of
from raytx.admin.transactions.waits import awaited, describe_lock, lock_waiters, quoted
from raytx.console.charts import last_figures_ms, picture, plots
from raytx.console.commands import Button, aborted_remedy, buttons_for, code_marked, parked_remedy
from raytx.console.connection import (
    SAMPLE_AGE_MS_MAX,
    ConnectionState,
    ConnectionStatus,
    ConsoleConnection,
)
from raytx.console.failures import RecentFailures, fresh_bugs, raised_in
from raytx.console.queries import (
    BULK_ACTIONS,
    LIMIT_MAX,
    TEXT_LENGTH_MAX,
    Queries,
    filters_as_typed,
    filters_of,
)
from raytx.console.security import NAME_DEFAULT, Access, checked_name
from raytx.console.waiting import Waits, waits_of
from raytx.deploy.databases.open_votes import database_reports
from raytx.deploy.record import RunMode
from raytx.errors import DefiniteError, ErrorCode, IndefiniteError, RaytxError, invalid_input
from raytx.limits import has_control_characters
from raytx.orchestrator.transaction_log.names import unknown_code_hint
from raytx.orchestrator.transaction_log.queries import TransactionQuery, TransactionSummary
from raytx.rpc.transport import service_of_worker
from raytx.telemetry.event_log import failed_attempts, iso
from raytx.telemetry.metrics import MetricsWindow
from raytx.values.redaction import as_written, redact
from raytx.values.shell_words import shell_word
from raytx.web_safety.pages import templates_of
from raytx.wire.statuses import ActorStatus

# The browser's time zone, stored by the pages' script.
ZONE_COOKIE = "raytx_zone"
STATES = ("open", "preparing", "committing", "committed", "aborting", "aborted")
# The overview folds away any further causes of failures.
CAUSES_SHOWN_MAX = 8
_SEVERITIES = ("bad", "warn", "info")
# The page that shows the details for each health rule.
_PAGES = {
    "unreachable": "/services",
    "refused": "/services",
    "recovering": "/services",
    "restarting": "/services",
    "breakers": "/services",
    "in_doubt": "/services",
    "lock_waits": "/waiting",
    "aborting": "/transactions?state=aborted",
    "nearly_all_abort": "/transactions?state=aborted",
    "refusals": "/shards",
    "full_disk": "/shards",
    "parked": "/parked",
    "overdue": "/transactions?state=preparing&sleeping=no",
    "failing": "/waiting",
    "unfinished": "/transactions?state=open&sleeping=no",
    "paused": "/services",
    "pinned": "/services",
}
# These rules still apply while the deployment is down. The other rules do not, because a stopped
# deployment is not expected to make progress.
_RULES_WHILE_DOWN = frozenset(
    {"database_away", "lost_commits", "full_disk", "parked", "paused", "pinned"}
)
_NUMBERS = re.compile(r"\d+")
WAITERS_MAX = 50
# How the title of every page begins.
_TITLE_WARNINGS = {
    ConnectionState.DOWN: "Down · ",
    ConnectionState.STARTING: "Starting · ",
    ConnectionState.LOST: "Unreachable · ",
}
# The overview's headline while the figures of a deployment are missing.
_ABSENCES = {
    ConnectionState.DOWN: "The deployment is down",
    ConnectionState.LOST: "The deployment cannot be reached",
}
_SILENT = ConnectionStatus(ConnectionState.LOST, since_ms=0, reason="it does not answer")

REASON_LENGTH_MAX: Final = 500


class Site:
    """The state that all pages share."""

    def __init__(self, queries: Queries, connection: ConsoleConnection, access: Access) -> None:
        self.queries = queries
        self.connection = connection
        self.access = access
        self.first_seen = FirstSeen()

    @property
    def status(self) -> ConnectionStatus:
        """The connection's status. A frozen deployment stays attached, but counts as lost."""
        status = self.connection.status
        if status.state is not ConnectionState.ATTACHED:
            return status
        sample = self.connection.latest()
        if sample is None:
            is_silent = self.now_ms() - status.since_ms >= SAMPLE_AGE_MS_MAX
        else:
            is_silent = {actor.state for actor in sample.statuses} == {"unreachable"}
        return _SILENT if is_silent else status

    @property
    def can_act(self) -> bool:
        return self.status.state is ConnectionState.ATTACHED

    @property
    def statuses(self) -> list[ActorStatus]:
        """The actors' latest statuses; empty unless they are recent."""
        sample = self.connection.latest()
        return sample.statuses if sample else []

    def now_ms(self) -> int:
        return time.time_ns() // 1_000_000

    def zone_name(self, request: Request) -> str:
        return str(getattr(zone_of(request.cookies.get(ZONE_COOKIE, "")), "key", "UTC"))

    def render(
        self, request: Request, template: str, status_code: int = 200, **context: Any
    ) -> Response:
        """Render a page, or only its live part if the request comes from the page's script."""
        now_ms = self.now_ms()
        zone_name = self.zone_name(request)
        zone = zone_of(zone_name)
        status = self.status
        values = {
            "path": request.url.path,
            "user": request.state.user or NAME_DEFAULT,
            "is_logged_in": bool(request.state.user),
            "has_token": self.access.token is not None,
            "may_read": self.access.may_read(request),
            "form_token": request.state.form_token,
            "data": self.queries.place.data,
            "connection": status,
            "connection_warning": _TITLE_WARNINGS.get(status.state, ""),
            "typed": request.state.form,
            "reason_max": REASON_LENGTH_MAX,
            "here": _address_of(request),
            "searched": request.query_params.get("text", ""),
            "can_act": self.can_act,
            "now_ms": now_ms,
            "zone_name": zone_name,
            "zone_label": number_text.zone_label(datetime.now(zone)),
            "clock": lambda at_ms: number_text.local_time(at_ms, zone, now_ms),
            "ago": lambda at_ms: number_text.age(at_ms, now_ms),
            "layout": "fragment.html" if "x-fragment" in request.headers else "base.html",
            **context,
        }
        return HTMLResponse(_templates().get_template(template).render(values), status_code)


def _address_of(request: Request) -> str:
    """Return the address at which this page can be opened again, or else that of the overview."""
    return f"{request.url.path}?{request.url.query}".rstrip("?") if request.method == "GET" else "/"


def connection_state(site: Site, request: Request) -> Response:
    """Serve the header's indicator to the pages that have no live part."""
    return site.render(request, "connection.html")


def overview(site: Site, request: Request) -> Response:
    statuses = site.statuses
    window = site.connection.window()
    observed = site.queries.observed(statuses)
    since_start = MetricsWindow.between([], statuses)
    found = alerts_of(site.status, observed, site.queries.place.data)
    alerts = site.first_seen.dated(found, site.now_ms())
    failures = RecentFailures([]) if observed.unreadable else site.queries.failures()
    headline = _headline(alerts, site.status, observed)
    verdict = alerts[0].severity if alerts else "ok"
    if verdict in ("ok", "info") and (bugs := fresh_bugs(failures.groups, site.now_ms())):
        headline = number_text.plural(bugs, "recent bug")
        verdict = "warn"
    points = site.connection.metrics.points()
    is_current = window.shards.at_ms is not None
    return site.render(
        request,
        "overview.html",
        alerts=alerts,
        headline=headline,
        verdict=verdict,
        backlog=observed.backlog,
        lock_waits=len(lock_waiters(statuses)),
        schedules=schedule_reports(statuses),
        databases=database_reports(statuses),
        metrics=_overview_metrics(window) if statuses else {},
        is_readable=not observed.unreadable,
        failures=failures.groups,
        failures_since_ms=failures.since_ms,
        failures_cut_ms=failures.cut_ms,
        causes_max=CAUSES_SHOWN_MAX,
        sagas=flow_metrics(window, since_start, site.queries.deployed().sagas) if statuses else {},
        subflows=site.queries.subflow_names(),
        plots=plots(points, site.now_ms(), is_current=is_current),
        old_since_ms=0 if is_current else last_figures_ms(points),
        blocked=blocked_counts(statuses).total(),
    )


def transactions(site: Site, request: Request) -> Response:
    try:
        return _matching_transactions(site, request)
    except DefiniteError as error:
        if error.code != ErrorCode.INVALID_INPUT:
            raise
        filters = filters_as_typed(request.query_params)
        return site.render(
            request,
            "transactions.html",
            400,
            problem=redact(error.message),
            filters=filters,
            filter_zone=filters.zone or site.zone_name(request),
            states=STATES,
            deployed=site.queries.deployed(),
        )


def _matching_transactions(site: Site, request: Request) -> Response:
    filters = filters_of(request.query_params)
    query = site.queries.with_known_names(filters.query(limit=filters.limit + 1))
    filters = filters._replace(
        flow=query.flow or "", service=query.service or "", code=query.code or ""
    )
    found = site.queries.orders(query)
    redriven = site.queries.redriven(found)
    with open_log(site.queries.place) as log:
        hint = "" if found else unknown_code_hint(filters.code, log)
    possible = BULK_ACTIONS if site.can_act and filters.restrict else {}
    offered = [name for name in possible if site.queries.matching(name, filters, limit=1)]
    if possible and "cancel" not in offered and site.queries.omits_sleepers(filters):
        offered.append("cancel")
    aborted = {summary.transaction for summary in found if summary.state == "aborted"}
    if possible and (aborted - redriven.keys() or (aborted and len(found) > filters.limit)):
        offered.append("redrive")
    has_times = bool(filters.since or filters.until)
    return site.render(
        request,
        "transactions.html",
        filters=filters,
        # Keep the time zone in the URL, so that the entered times mean the same to anyone who opens
        # the link.
        filter_zone=(filters.zone or "UTC") if has_times else site.zone_name(request),
        found=found[: filters.limit],
        values=site.queries.values(found[: filters.limit]),
        problem="",
        redriven=redriven,
        children=site.queries.children(found[: filters.limit]),
        more=len(found) > filters.limit,
        states=STATES,
        deployed=site.queries.deployed(),
        hint=hint,
        offered=offered,
    )


def transaction(site: Site, request: Request) -> Response:
    found = site.queries.timeline(request.path_params["transaction"])
    flow = site.queries.flow_of(found.saga, found.version) if found.flow else None
    logs = site.queries.place.path / "logs"
    failed = list(failed_attempts(logs, found.transaction, found.began_ms))
    in_turns = [txn for turn in found.turns for txn in (turn.holder, *turn.behind)]
    return site.render(
        request,
        "transaction.html",
        known=site.queries.summaries(in_turns) if in_turns else {},
        found=for_people(with_attempts(with_live_state(found, site.statuses), failed)),
        event_names=list(flow.by_event) if flow else [],
        tracebacks=tracebacks_of(found, logs) if failed else [],
        kind=abort_kind(found.code, found.message),
        raised=raised_in(found.code, found.message),
        picture=picture(for_people(found), site.now_ms(), failed),
    )


def waiting(site: Site, request: Request) -> Response:
    service = request.query_params.get("service", "")[:TEXT_LENGTH_MAX]
    with open_log(site.queries.place) as log:
        backlog = log.backlog(site.now_ms())
    waits = waits_of(site.statuses, backlog, service)
    sleeping = TransactionQuery(sleeping=True, limit=WAITERS_MAX)
    return site.render(
        request,
        "waiting.html",
        service=service,
        backlog=backlog,
        waits=waits,
        known=site.queries.brief_summaries([one.transaction for one in waits.blocked]),
        paused_services=[pause.service for pause in site.queries.pauses()],
        sleepers=[] if service else site.queries.orders(sleeping),
        lock_waits=waits.locks[:WAITERS_MAX],
    )


def parked(site: Site, request: Request) -> Response:
    found = site.queries.find(TransactionQuery(parked=True, limit=LIMIT_MAX + 1))
    # A child has actions of its own, so it keeps its row, just below that of its order.
    listed = sorted(found[:LIMIT_MAX], key=_place_below_order, reverse=True)
    steps = [(summary, step) for summary in listed for step in summary.parked_steps]
    more = len(found) > LIMIT_MAX
    return site.render(
        request,
        "parked.html",
        found=steps,
        more=more,
        shown=LIMIT_MAX,
        lacks_ticks="ticked" in request.query_params,
    )


def _place_below_order(one: TransactionSummary) -> tuple[str, bool]:
    return order_of(one) or one.transaction, not order_of(one)


def services(site: Site, request: Request) -> Response:
    deployed = site.queries.deployed()
    window = site.connection.window()
    has_locks = bool(window.services.totals("lock_waiters", "service"))
    with open_log(site.queries.place) as log:
        backlog = log.backlog(site.now_ms())
    waits = {name: waits_of(site.statuses, backlog, name) for name in deployed.services}
    return site.render(
        request,
        "services.html",
        statuses={status.role: status for status in site.statuses},
        workers={name: _worker_rows(site, window, name) for name in deployed.services},
        deployed=deployed,
        pauses=site.queries.pauses(),
        pins=site.queries.pins(),
        breakers=observation.breakers_of(site.statuses),
        troubles=troubles_of(site.statuses),
        waits=waits,
        rows={
            name: _service_metrics(window, name, waits[name], has_locks=has_locks)
            for name in deployed.services
        },
    )


def shards(site: Site, request: Request) -> Response:
    window = site.connection.window()
    statuses = [status for status in site.statuses if status.role in ("log", "orchestrator")]
    with open_log(site.queries.place) as log:
        return site.render(
            request,
            "shards.html",
            statuses=statuses,
            log=log,
            epochs=log.epochs(),
            metrics=_log_metrics(window.of("log")) if statuses else {},
            rows={
                status.name: _shard_metrics(window.shards.of(status.name)) for status in statuses
            },
        )


ROUTES: dict[str, Callable[[Site, Request], Response]] = {
    "/": overview,
    "/connection": connection_state,
    "/transactions": transactions,
    "/transactions/{transaction}": transaction,
    "/waiting": waiting,
    "/parked": parked,
    "/services": services,
    "/shards": shards,
}


def _overview_metrics(window: MetricsWindow) -> dict[str, tuple[str, str]]:
    """Return the value and the unit of each tile."""
    shards = window.shards
    decided = shards.rate("transactions")
    aborted = shards.rate("transactions", outcome="aborted")
    return {
        "Decided": (number(decided), "/s"),
        "Aborted": (number(100 * (aborted or 0) / decided if decided else None), "%"),
        "Refused": (number(shards.rate("rejected")), "/s"),
        "p50": (number(shards.quantile("decide_ms", 0.5)), "ms"),
        "p99": (number(shards.quantile("decide_ms", 0.99)), "ms"),
        "Disk free": (size(window.of("log").total("disk_free_bytes")), ""),
    }


def flow_metrics(
    recent: MetricsWindow, since_start: MetricsWindow, flows: Iterable[str]
) -> dict[str, tuple[dict[str, str], str]]:
    """Return the table cells and the most frequent abort code of each flow.

    The flows in `flows` are listed even if they have no transactions.
    """
    names = sorted({*flows, *since_start.totals("transactions", "saga")})
    rows = {}
    recents = recent.shards.by("saga", names)
    for name, whole in since_start.by("saga", names).items():
        outcomes = whole.totals("transactions", "outcome")
        codes = whole.totals("transactions", "code", outcome="aborted")
        aborted = outcomes["aborted"]
        share = f" ({number(100 * aborted / outcomes.total())} %)" if aborted else ""
        cells = {
            "Decided/s": number(recents[name].rate("transactions")),
            "Committed": number(outcomes["committed"]),
            "Aborted": number(aborted, share),
            "p50": number(whole.quantile("decide_ms", 0.5), " ms"),
            "p99": number(whole.quantile("decide_ms", 0.99), " ms"),
        }
        rows[name] = cells, max(codes, key=codes.__getitem__, default="")
    return rows


def _service_metrics(
    window: MetricsWindow, name: str, waits: Waits, *, has_locks: bool
) -> dict[str, str]:
    shards = window.shards
    own = window.of(f"service-{name}")
    prepare = {"service": name, "phase": "prepare"}
    waiting = shards.total("waiting", service=name)
    # The gauge leaves out the steps that have not been sent, such as those for a paused service.
    if blocked := waits.blocked_counts.get(name):
        waiting = max(waiting or 0, blocked)
    return {
        "Waiting": number(waiting),
        "Prepare p50": number(shards.quantile("step_ms", 0.5, **prepare), " ms"),
        "Prepare p99": number(shards.quantile("step_ms", 0.99, **prepare), " ms"),
        "Retries/s": number(shards.rate("retries", service=name)),
        "Held": number(own.total("held")),
        "Undecided": number(own.total("in_doubt")),
        **({"Flows with holds": number(own.total("holds"))} if has_locks else {}),
        **({"Lock waiters": number(own.total("lock_waiters"))} if has_locks else {}),
    }


def _worker_rows(site: Site, window: MetricsWindow, service: str) -> list[dict[str, object]]:
    return [
        {
            **asdict(status),
            "steps": number(window.of(status.name).rate("worker_steps")),
            "open": number(window.of(status.name).total("worker_transactions")),
        }
        for status in site.statuses
        if service_of_worker(status.name) == service
    ]


def _shard_metrics(own: MetricsWindow) -> dict[str, str]:
    return {
        "Open": number(own.total("open")),
        "Decided/s": number(own.rate("transactions")),
        "Append p99": number(own.quantile("append_ms", 0.99), " ms"),
        "Partitions": number(own.total("partitions")),
    }


def _log_metrics(own: MetricsWindow) -> dict[str, str]:
    return {
        "Records written": number(own.rate("log_records"), " /s"),
        "Records per commit": number(own.mean("log_commit_records")),
        "Commit p99": number(own.quantile("commit_ms", 0.99), " ms"),
        "Waiting for the writer": number(own.total("log_queue")),
        "Size": size(own.total("database_bytes")),
        "Disk free": size(own.total("disk_free_bytes")),
    }


class Alert(NamedTuple):
    """A problem on the overview.

    `name` identifies the alert across refreshes. If `exact` is true, `since_ms` is the time when
    the problem began. Otherwise it is the time when this console first saw the problem.
    """

    name: str
    severity: str
    problem: str
    remedy: str
    link: str = ""
    since_ms: int = 0
    exact: bool = True
    # The consequences of the problem, and the full messages that the page folds away.
    counts: Sequence[str] = ()
    details: Sequence[str] = ()
    buttons: Sequence[Button] = ()


class FirstSeen:
    """Remembers when this console first saw each alert; thread-safe."""

    def __init__(self) -> None:
        self._first_ms: dict[str, int] = {}
        self._lock = threading.Lock()

    def dated(self, alerts: Iterable[Alert], now_ms: int) -> list[Alert]:
        found = list(alerts)
        with self._lock:
            first_ms = {alert.name: self._first_ms.get(alert.name, now_ms) for alert in found}
            self._first_ms = first_ms
        dated = [
            alert if alert.since_ms else alert._replace(since_ms=first_ms[alert.name], exact=False)
            for alert in found
        ]
        return sorted(dated, key=lambda item: _SEVERITIES.index(item.severity))


def alerts_of(connection: ConnectionStatus, observed: Observed, data: str) -> Iterator[Alert]:
    yield from _connection_alerts(connection, observed.mode, data)
    if connection.state is ConnectionState.ATTACHED and not observed.actors:
        is_new = observed.now_ms - connection.since_ms < SAMPLE_AGE_MS_MAX
        problem = "Waiting for the actors to report their state"
        remedy = f"if this persists, check them with `raytx status --data {shell_word(data)}`"
        yield Alert("no statuses", "info" if is_new else "warn", problem, remedy)
    advice = diagnosis.apply_rules(observed)
    for one in incidents(one for one in advice if observed.actors or one.rule in _RULES_WHILE_DOWN):
        cause = one.cause
        aborted = urlencode(one.cause.aborted)
        yield Alert(
            f"{cause.rule} {_NUMBERS.sub('#', cause.brief or cause.what)}",
            one.severity.value,
            one.headline,
            one.remedy,
            f"/transactions?{aborted}" if aborted else _PAGES.get(cause.rule, ""),
            cause.since_ms,
            counts=one.counts,
            details=one.details,
            buttons=_buttons_of(one),
        )


def _buttons_of(incident: Incident) -> list[Button]:
    # While a bad release runs, a redrive would only abort the orders again.
    jumps = (one.aborted for one in (incident.cause, *incident.consequences) if one.aborted)
    is_too_early = any("until" not in aborted for aborted in jumps)
    buttons = buttons_for(incident.remedy)
    return [one for one in buttons if not (is_too_early and "act=redrive" in one.address)]


def _headline(alerts: list[Alert], connection: ConnectionStatus, observed: Observed) -> str:
    if connection.state in _ABSENCES:
        return _ABSENCES[connection.state]
    problems = sum(alert.severity != "info" for alert in alerts)
    flows = list(observation.aborting_flows(observed.actors, observed.now_ms))
    # During an outage, the refusals may be the only transactions that are still decided.
    has_error = any(alert.severity == "bad" for alert in alerts)
    if flows and not has_error:
        worst = max(flows, key=lambda flow: flow.aborted)
        more = f" ({problems} problems)" if problems > 1 else ""
        return f"Nearly all transactions of {worst.flow} abort: {redact(worst.code)}{more}"
    if problems:
        return plural(problems, "problem")
    return "Connecting" if alerts else "No problems"


def _connection_alerts(connection: ConnectionStatus, mode: RunMode, data: str) -> Iterator[Alert]:
    state, since_ms, reason = connection
    if state is ConnectionState.DOWN:
        problem = "The deployment is down. These pages are read-only."
        remedy = f"start it: `{mode.up} --data {shell_word(data)}`"
        yield Alert(state, "bad", problem, remedy, since_ms=since_ms, exact=False)
    elif state is ConnectionState.LOST:
        problem = f"The deployment cannot be reached: {reason}"
        status = f"raytx status --data {shell_word(data)}"
        remedy = f"check it with `{status}`; the console keeps trying to connect"
        yield Alert(state, "bad", problem, remedy, since_ms=since_ms)
    elif state is ConnectionState.STARTING:
        problem = f"Not connected yet: {reason}"
        yield Alert(state, "info", problem, "wait a few seconds", since_ms=since_ms)


@cache
def _templates() -> Environment:
    templates = templates_of("raytx.console")
    templates.globals["unknown"] = UNKNOWN
    templates.filters.update(
        iso=iso, duration=number_text.format_duration, number=number, plural=plural
    )
    templates.filters.update(redact=redact, as_written=as_written, code_marked=code_marked)
    templates.filters.update(aborted_remedy=aborted_remedy, parked_remedy=parked_remedy)
    templates.filters.update(remark=remark_on, finding=finding_of)
    templates.filters.update(awaited=awaited, lock=describe_lock, quoted=quoted, order=order_of)
    return templates


def operator_of(request: Request) -> str:
    """Return the name in a form, and keep it for the session if the operator has changed it."""
    known: str = request.state.user or NAME_DEFAULT
    name = checked_name(request.state.form.get("who", known))
    if name != known:
        request.session["user"] = name
        request.state.user = name
    return name


def reason_of(request: Request) -> str:
    reason = " ".join(request.state.form.get("reason", "").split())
    if not reason or len(reason) > REASON_LENGTH_MAX or has_control_characters(reason):
        raise invalid_input(
            f"Enter a reason of 1 to {REASON_LENGTH_MAX} characters, without control characters"
        )
    return reason


def describe_error(error: RaytxError) -> str:
    """Say either that a failed action was not done, or that it may have been."""
    message = redact(error.message).removeprefix("nothing was done: ").rstrip(".")
    if isinstance(error, IndefiniteError):
        return f"It may have been done, so check the Actions page: {message} ({error.code})."
    return f"Nothing was done. {message[:1].upper()}{message[1:]} ({error.code})."
