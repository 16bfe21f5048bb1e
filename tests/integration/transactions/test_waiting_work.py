"""Delayed submits and deferred after-commit steps, as callers and operators see them."""

from __future__ import annotations

import json
import time
from datetime import UTC, datetime, timedelta

import pytest

from integration import billing_app
from integration.billing import Billing, billing, charges, keys  # noqa: F401 - a fixture
from integration.billing_app import DAY, Bill
from needs import on_postgres
from polling import WAIT_S, until
from raytx import App, DefiniteError, Operator, connect
from samples import sample
from unit.serve.api import caller

# ruff: noqa: F811 - the tests take the fixture

ANN = Bill(what="ann")
ONLY_SAGAS = App(services=[billing_app.cards], flows=[billing_app.fee])


def now() -> datetime:
    return datetime.fromtimestamp(time.time_ns() / 1e9, UTC)


@pytest.mark.parametrize(
    ("billing", "saga"),
    [
        ("sqlite", "fee"),
        on_postgres("postgres", "collect"),
        *sample([], long=[("sqlite", "collect"), on_postgres("postgres", "fee")]),
    ],
    indirect=["billing"],
)
@pytest.mark.gate_on_postgres
def test_a_delayed_submit_sleeps_until_its_time(billing: Billing, saga: str) -> None:
    app = ONLY_SAGAS if saga == "fee" else billing_app.app
    at = now().replace(microsecond=0) + DAY
    with billing.start(app) as client:
        handle = client.submit(saga, ANN, key="first", at=at)
        assert handle.waiting().answer(WAIT_S).until == at
        assert client.submit(saga, ANN, key="first").waiting().answer(WAIT_S).until == at
        for key in ("cancelled", "second"):
            client.submit(saga, Bill(what=key), key=key, at=at + DAY).accepted().answer(WAIT_S)
        assert client.cancel(key="cancelled").outcome(WAIT_S).code == "E_CANCELLED"
        assert charges() == []
        billing.days_ahead = 1.1
        until(charges, ["ann/1"])
        assert client.submit(saga, ANN, key="first", at=at).outcome(WAIT_S).committed
        assert client.submit(saga, Bill(what="past"), at=at - 9 * DAY).outcome(WAIT_S).committed
    with billing.start(app):
        billing.days_ahead = 2.1
        until(charges, ["ann/1", "past/1", "second/1"])
    assert billing.run("audit").exit_code == 0


@pytest.mark.gate_on_postgres
def test_a_start_time_is_checked(tmp_path) -> None:
    with connect(tmp_path / "data", app=billing_app.app, in_process=True) as client:
        for at in now().replace(tzinfo=None), timedelta(1), "today", now() + 401 * DAY:
            with pytest.raises(DefiniteError, match="E_INVALID_INPUT: at: "):
                client.submit("fee", ANN, at=at)


@pytest.mark.gate_on_postgres
async def test_a_file_and_a_request_can_delay_a_submit(tmp_path, monkeypatch) -> None:
    billing = Billing(tmp_path, "", monkeypatch)
    at = f"{now() + DAY:%Y-%m-%dT%H:%M:%S}.000Z"
    (tmp_path / "in.json").write_text(json.dumps({"flow": "fee", "input": {"what": "a"}, "at": at}))
    with billing.start() as client:
        (outcome,) = json.loads(billing.run("submit", tmp_path / "in.json", "--json").stdout)[
            "outcomes"
        ]
        assert outcome["waiting"]["until"] == at
        request = {"json": {"what": "b"}, "headers": {"Idempotency-Key": "b"}}
        answer = await caller(client).post(f"/v1/flows/fee/transactions?at={at}", **request)
        assert answer.status_code == 202
        assert answer.json()["waiting"]["until"] == at
        answer = await caller(client).post(f"/v1/flows/fee/transactions?at={at[:-1]}", **request)
        assert answer.status_code == 400
        assert answer.json()["field"] == "at"
    assert charges() == []


@pytest.mark.parametrize(
    "billing", [*sample([], long=["sqlite"]), on_postgres("postgres")], indirect=True
)
def test_a_backlog_is_shown_survives_a_move_and_drains(billing: Billing, tmp_path) -> None:
    names = sorted(f"n{number}" for number in range(100))
    billing_app.broken.add("mail")
    with billing.start(open_transactions_max=16) as client:
        for name in names:
            assert client.submit("announce", Bill(what=name), key=name).outcome(WAIT_S).committed
        until(lambda: billing.ask("status")["deferred"].get("mail.send", 0) > 80, True)
        assert "transactions waiting for mail.send" in billing.run("status").stdout
        (series,) = billing.ask("metrics")["actors"]["log"]["metrics"]["deferred"]
        assert series["service"] == "mail"
        assert series["value"] > 80
        assert keys(client, state="committing") == names
        assert keys(client, sleeping=True) == []
        assert keys(client, state="open") == names
        assert client.submit("announce", Bill(what="n50"), key="n50").outcome(WAIT_S).committed
        assert "deferred until its service has room" in billing.run("show", "n50").stdout
        assert Operator(client).forget(["n50"], who="test", compact=False)[0].code == "E_STILL_OPEN"
    assert billing.run("audit").exit_code == 0
    moved = tmp_path / "moved"
    billing.ask("copy", "--move", billing.data, moved)
    billing.data = str(moved)
    billing.days_ahead = 0.01
    billing_app.broken.clear()
    with billing.start() as client:
        until(lambda: keys(client, state="committed"), names)
        assert billing.ask("status")["deferred"] == {}
        Operator(client).forget(["n50"], who="test", compact=False)
    assert sorted(billing_app.mailed) == names
    assert billing.run("audit").exit_code == 0
