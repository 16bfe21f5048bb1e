"""The gallery's stored orders and events, and the calls that finish them; the same code runs with every version."""

from __future__ import annotations

from pathlib import Path
from typing import Any

from starlette.testclient import TestClient

from polling import WAIT_S
from raytx import Client, Event, Handle
from raytx.serve import create_app
from release.gallery import (
    DETAILS,
    EVENT_DETAILS,
    STORIES,
    Order,
    Receipt,
    Verdict,
    approval,
    payment,
    sell,
)
from release.reading import raytx, wait_until_ended

KEYS = (*STORIES, "values")
AWAIT_APPROVAL = tuple(key for key in KEYS if key not in {"timer", "parked", "locked"})
STORED_EVENTS = (
    ("early_event", payment, "", "early"), ("one_event_twice", payment, "deposit", "once"), ("items", approval, "a+b", "second"),
    ("items", approval, "Zoë & co", "first"), ("parked", payment, "", "paid"), ("values", payment, "", "paid"))
# Text for people, and the log's position
VARYING = {"title", "detail", "remedy", "position"}
COUNTS = {"service": "prints", "query": "counts", "request": {"text": ""}}


def submit(client: Client, key: str) -> Handle[Receipt]:
    return client.submit(sell, Order(story=key, details=DETAILS) if key == "values" else Order(story=key), key=key)


def send(client: Client, events: tuple[tuple[str, Event[Verdict], str, str], ...]) -> None:
    for key, event, item, by in events:
        body = Verdict(by=by, details=EVENT_DETAILS) if key == "values" else Verdict(by=by)
        client.signal(event, body, key=key, item=item).answer(WAIT_S)


def waits(data: Path) -> dict[str, tuple[str, str]]:
    """The event and item that each sleeping flow waits for."""
    rows = raytx(data, "list", "--sleeping")["transactions"]
    return {row["key"]: (row["wait"]["event"], row["wait"]["item"]) for row in rows}


def finish(client: Client, data: Path) -> dict[str, Any]:
    """Submit every order and stored event again, approve the orders, and return the answers of the HTTP API."""
    answers: dict[str, Any] = {}
    with TestClient(create_app(client), base_url="http://127.0.0.1") as http:

        def ask(label: str, method: str, address: str, **more: Any) -> None:
            response = http.request(method, address, **more)
            body = {name: value for name, value in response.json().items() if name not in VARYING}
            answers[label] = {"status": response.status_code, "body": body}

        ids = {key: submit(client, key).accepted().answer(WAIT_S) for key in KEYS}
        send(client, STORED_EVENTS)
        order = {"story": "values", "details": DETAILS.model_dump(mode="json", by_alias=True, exclude_unset=True)}
        ask("sleeper", "POST", "/v1/flows/sell/transactions", json=order, headers={"Idempotency-Key": "values"})
        ask("same event", "POST", f"/v1/transactions/{ids['items']}/events/approval?item=a%2Bb&wait=1", json={"by": "second"})
        ask("other event", "POST", "/v1/transactions/events/payment?key=early_event", json={"by": "another"})
        ask("new event", "POST", "/v1/transactions/events/approval?key=refusal", json={"by": "ann"})
        send(client, tuple((key, approval, "", "ann") for key in AWAIT_APPROVAL))
        for key in KEYS:
            ask(key, "GET", f"/v1/transactions/{ids[key]}?wait=60&until=applied")
        wait_until_ended(data)
        ask("late event", "POST", "/v1/transactions/events/payment?key=refusal", json={"by": "ann"})
        ask("query", "POST", "/v1/services/prints/queries/counts", json=COUNTS["request"])
        ask("snapshot", "POST", "/v1/snapshots", json={"queries": {"all": COUNTS}})
    return answers
