from __future__ import annotations

from dataclasses import replace

import pytest

from raytx.admin.health.diagnosis import RULES
from raytx.admin.health.observation import Observed, breakers_of
from raytx.console.connection import ConnectionState, ConnectionStatus
from raytx.console.pages import _PAGES, Alert, FirstSeen, alerts_of
from raytx.orchestrator.transaction_log.queries import Backlog
from raytx.wire.log_messages import Pause
from unit.console.site import status_of

ATTACHED = ConnectionStatus(ConnectionState.ATTACHED, 5, "")
NOW_MS = 1_000_000


def breaker(state="open", since_ms=NOW_MS - 42_000):
    return {
        "state": state,
        "since_ms": since_ms,
        "cause": "timeouts",
        "last_error": "no answer",
        "retry_after_ms": 9,
    }


def by_rule(alerts):
    return {alert.name.split()[0]: alert for alert in alerts}


def test_a_healthy_deployment_has_no_alerts():
    observed = Observed(
        actors=[status_of("log"), status_of("shard-0", breakers={"payment": breaker("closed", 0)})]
    )
    assert list(alerts_of(ATTACHED, observed, "d")) == []


@pytest.mark.parametrize(
    ("connection", "name", "severity"),
    [
        (ConnectionStatus(ConnectionState.DOWN, 5, "no deployment"), "down", "bad"),
        (ConnectionStatus(ConnectionState.LOST, 5, "no answer"), "lost", "bad"),
        (ConnectionStatus(ConnectionState.STARTING, 5, "starting"), "starting", "info"),
    ],
)
def test_connection_problems_raise_alerts(connection, name, severity):
    (alert,) = alerts_of(connection, Observed(actors=[]), "/srv/orders")
    assert alert.name == name
    assert alert.severity == severity
    assert alert.since_ms == 5


def test_alerts_have_a_page_and_a_start_time():
    observed = Observed(
        actors=[
            status_of("shard-0", breakers={"payment": breaker()}),
            status_of("service-payment", state="unreachable"),
        ],
        backlog=Backlog(
            3, unfinished=1, oldest_unfinished_ms=90_000, parked={("office", "CLOSED"): 2}
        ),
        now_ms=NOW_MS,
        pauses=[Pause("s", "", who="ann", reason="x", at_ms=0)],
    )
    alerts = by_rule(alerts_of(ATTACHED, observed, "d"))
    assert alerts.keys() == {"unreachable", "parked", "paused"}
    down = replace(observed, actors=observed.actors[:1])
    alerts |= by_rule(alerts_of(ATTACHED, down, "d"))
    alerts |= by_rule(alerts_of(ATTACHED, replace(observed, actors=[status_of("log")]), "d"))
    assert alerts["breakers"].since_ms == NOW_MS - 42_000
    assert alerts["breakers"].link == "/services"
    assert alerts["unfinished"].since_ms == NOW_MS - 90_000
    assert alerts["unfinished"].link == "/transactions?state=open&sleeping=no"
    assert alerts["parked"].link == "/parked"


def test_only_rules_about_stored_data_apply_while_the_deployment_is_down():
    observed = Observed(
        actors=[], backlog=Backlog(3, overdue=3, unfinished=2, parked={("", "X"): 1})
    )
    assert by_rule(
        alerts_of(ConnectionStatus(ConnectionState.DOWN, 5, ""), observed, "d")
    ).keys() == {"down", "parked"}


def test_every_alert_page_is_mapped_to_an_existing_health_rule():
    assert set(_PAGES) <= {rule.__name__ for rule in RULES}


def test_the_worst_alert_comes_first_and_keeps_its_start_time():
    first_seen = FirstSeen()
    parked = Alert("parked # at x", "warn", "2 parked", remedy="")
    lost = Alert("lost", "bad", "lost", remedy="", since_ms=3)
    assert first_seen.dated([parked], 10) == [parked._replace(since_ms=10, exact=False)]
    more = parked._replace(problem="3 parked")
    assert first_seen.dated([more, lost], 20) == [lost, more._replace(since_ms=10, exact=False)]
    first_seen.dated([], 30)
    assert first_seen.dated([parked], 40)[0].since_ms == 40


def test_the_worst_breaker_state_among_the_shards_is_shown():
    shards = [
        status_of(f"shard-{n}", breakers={"payment": report})
        for n, report in enumerate(
            (
                breaker("closed", 0),
                breaker("open", 20),
                breaker("half_open", 1),
                breaker("open", 10),
            )
        )
    ]
    assert breakers_of(shards)["payment"].since_ms == 10
    assert breakers_of([status_of("log")]) == {}


@pytest.mark.parametrize(("attached_ms", "severity"), [(500, "info"), (60_000, "warn")])
def test_missing_statuses_do_not_pass_for_health(attached_ms, severity):
    observed = Observed(actors=[], now_ms=ATTACHED.since_ms + attached_ms)
    assert [alert.severity for alert in alerts_of(ATTACHED, observed, "d")] == [severity]
