"""The console's pages for sleepers and lock waits, and its form for events."""

from __future__ import annotations

import html
import re
from dataclasses import dataclass
from datetime import date
from decimal import Decimal
from typing import Any, Literal

import msgspec
import pytest
from pydantic import BaseModel, ConfigDict, Field, RootModel, SecretStr, create_model

from raytx import Event
from raytx.console import event_form
from raytx.console.event_form import fields_of
from raytx.console.security import Access
from raytx.errors import DefiniteError, ErrorCode, IndefiniteError
from raytx.storage.data_directory import DataDirectory
from unit.console import market
from unit.console.market import (
    AWAKE,
    CANCELLED,
    COMMITTED,
    PARKED,
    SLEEPING,
    TIMER,
    WITH_ITEM,
    lock_wait,
)
from unit.console.page_text import read, send, text_of
from unit.console.site import (
    BEGAN_MS,
    HOSTILE,
    ConsoleSite,
    begun,
    form_token,
    status_of,
    transaction_id,
    write_log,
)

SAGA = transaction_id(9)
QUOTE = {"price": "0.1234567890123456789", "parcels": "2", "day": "2027-01-05", "pin": "canary"}


@pytest.fixture(scope="module")
def directory(tmp_path_factory):
    found = DataDirectory(tmp_path_factory.mktemp("flows") / "data")
    write_log(found, [*market.flow_records(), begun(9)], services=market.app.by_service)
    return found


@pytest.fixture
def site(directory):
    found = ConsoleSite(directory, Access(), market.PATH)
    waits = [
        lock_wait(AWAKE, f"tok_key {HOSTILE}", PARKED, BEGAN_MS),
        lock_wait(SAGA, None, AWAKE, BEGAN_MS + 1),
    ]
    found.link.attach(status_of("service-wallet", lock_waits=waits))
    return found


@pytest.mark.parametrize(
    "address",
    [
        "/",
        "/waiting",
        "/parked",
        "/transactions",
        *(f"/transactions/{transaction_id(number)}" for number in range(7)),
        f"/transactions/{WITH_ITEM}/events/approval",
    ],
)
def test_keys_items_and_events_are_escaped_and_redacted(site, address):
    assert not re.search("<script>|<img|tok_item|tok_key|canary", read(site, address))


def test_the_waiting_page_lists_sleepers_and_lock_waits(site):
    page = read(site, "/waiting")
    text = text_of(page)
    assert "checkout v1 4" in text
    assert re.search(
        r"order-0 approval 2025-11-22 18:40:00 UTC .* ago 2025-11-25 18:40:00 UTC", text
    )
    assert "order-1 a timer" in text
    assert "order-5 approval cancelled" in text
    assert re.findall(r"/transactions/(\w+)/events/", page) == [WITH_ITEM, SLEEPING]
    assert f"{SAGA} step charge pending writes at wallet {AWAKE}" in text


def test_sleepers_are_counted_separately_and_raise_no_alert(site):
    text = text_of(read(site, "/"))
    assert "Open 3 Sleeping 4 Lock waiters 2" in text
    assert "2 transactions still undecided" in text


@pytest.mark.parametrize(
    ("choice", "listed"),
    [("yes", {SLEEPING, TIMER, WITH_ITEM, CANCELLED}), ("no", {COMMITTED, PARKED, AWAKE, SAGA})],
)
def test_transactions_can_be_filtered_for_sleepers(site, choice, listed):
    page = read(site, f"/transactions?sleeping={choice}")
    assert set(re.findall(r'class="id" href="/transactions/(\w+)"', page)) == listed


def test_the_page_of_a_sleeper_shows_its_wait(site):
    text = text_of(read(site, f"/transactions/{SLEEPING}"))
    assert re.search(r"Waiting for approval since 2025-11-22 18:40:00 .* until 2025-11-25", text)
    assert "Send approval… Send quote… Send packed… Cancel…" in text
    assert "Retry" not in text


def test_the_page_of_a_committed_flow_shows_its_history(site):
    text = text_of(read(site, f"/transactions/{COMMITTED}"))
    assert "book post.book failed abandoned FULL" in text
    assert "Event approval from ann" in text
    assert 'Value that the flow returned { "tracking": "VAN-1"' in text
    assert "Send" not in text


def test_a_parked_flow_can_be_retried_or_cancelled_but_not_resolved(site):
    text = text_of(read(site, f"/transactions/{PARKED}"))
    assert re.search("parked E_REPLAY .* Retry… .*Cancel…", text)
    assert "Resolve" not in text


def test_a_transaction_page_shows_lock_waits_in_both_directions(site):
    text = text_of(read(site, f"/transactions/{AWAKE}"))
    assert re.search(f'charge is waiting for key ".redacted. <script>.* Held by {PARKED}', text)
    assert re.search(f"Blocked by this transaction .* {SAGA} step charge", text)


@pytest.mark.parametrize(
    ("query", "chosen"),
    [
        ("act=cancel&flow=checkout", {PARKED, AWAKE}),
        ("act=cancel&sleeping=yes", {SLEEPING, TIMER, WITH_ITEM}),
        ("act=cancel&key=order-0", {SLEEPING}),
        ("act=retry&flow=checkout", {PARKED, AWAKE}),
    ],
)
def test_bulk_actions_include_sleepers_only_on_request(site, query, chosen):
    page = read(site, f"/acts/new?matching=yes&{query}")
    assert set(re.findall(r'name="id" value="(\w+)"', page)) == chosen


def test_an_approval_is_sent_with_the_item_of_its_wait(site):
    answer = send(site, WITH_ITEM, "approval", {"approved": "false", "reason": HOSTILE})
    assert answer.status_code == 303
    assert answer.headers["location"] == f"/transactions/{WITH_ITEM}"
    body = market.Verdict(approved=False, reason=HOSTILE)
    assert site.link.signals == [(WITH_ITEM, "approval", body, market.ITEM, "console")]


def test_every_kind_of_field_reaches_the_model(site):
    more = {"speed": "2", "currency": '"EUR"', "weight": "", "stage": "7"}
    assert send(site, SLEEPING, "quote", QUOTE | more, item="line 2").status_code == 303
    ((_, _, body, item, _),) = site.link.signals
    assert item == "line 2"
    assert dict(body) == {
        "price": Decimal(QUOTE["price"]),
        "parcels": 2,
        "day": date(2027, 1, 5),
        "speed": market.Speed.FAST,
        "currency": "EUR",
        "weight": None,
        "pin": SecretStr("canary"),
        "item": "7",
    }


@pytest.mark.parametrize(
    ("name", "text", "number", "error"),
    [
        ("parcels", "0", 2, "greater than or equal to 1"),
        ("parcels", "two", 2, "valid integer"),
        ("parcels", "", 2, "required"),
        ("day", "soon", 3, "valid date"),
    ],
)
def test_an_error_is_shown_at_its_field_and_other_values_are_kept(site, name, text, number, error):
    answer = send(site, SLEEPING, "quote", QUOTE | {name: text})
    assert answer.status_code == 400
    assert site.link.signals == []
    assert re.search(f'id="error-{number}">[^<]*{error}', answer.text)
    assert f'value="{QUOTE["price"]}"' in answer.text
    assert re.findall(r'type="(\w+)" value="canary"', answer.text) == ["password"]
    assert answer.text.count("canary") == 1


def test_the_event_form_never_defaults_to_an_approval(site):
    assert " checked" not in read(site, f"/transactions/{SLEEPING}/events/approval")
    assert send(site, SLEEPING, "approval", {}).status_code == 400
    assert site.link.signals == []


@pytest.mark.parametrize(
    ("body", "error"),
    [
        ('{"labels": [], "insurd": false}', '"insurd": write insured'),
        ('{"lables": []}', '"lables": write labels'),
        ('{"labels": [{}, {"traking": "1"}]}', '"labels.1.traking": write labels.1.tracking'),
    ],
)
def test_a_misspelt_field_is_named_and_nothing_is_sent(site, body, error):
    answer = send(site, SLEEPING, "packed", {}, body=body)
    assert answer.status_code == 400
    assert site.link.signals == []
    assert f"unknown member {error}" in text_of(answer.text)


@pytest.mark.parametrize(
    "address",
    [
        "/",
        "/waiting",
        "/parked",
        "/transactions",
        f"/transactions/{SLEEPING}/events/approval",
        f"/acts/new?act=cancel&id={SLEEPING}",
        f"/search?text={SLEEPING[:4]}",
    ],
)
def test_without_a_business_key_the_idempotency_key_is_shown(tmp_path, address):
    records = [
        msgspec.structs.replace(one, key=f"cart {one.key} {HOSTILE}", business_key="")
        if hasattr(one, "business_key")
        else one
        for one in market.flow_records()
    ]
    directory = DataDirectory(tmp_path / "data")
    write_log(directory, records, services=market.app.by_service)
    site = ConsoleSite(directory, Access(), market.PATH)
    site.link.attach()
    page = read(site, address)
    assert "cart order-" in page
    assert "<script>" not in page


def test_a_nested_model_is_entered_as_json(site):
    """The form leaves out optional fields, so that they keep their defaults and stay unset."""
    page = text_of(read(site, f"/transactions/{SLEEPING}/events/packed"))
    assert '{ "labels": [ {} ] }' in page
    for body, error in (('{"labels": [', "line 1"), ('{"labels": [3]}', "labels.0"), ("", "JSON")):
        answer = send(site, SLEEPING, "packed", {}, body=body)
        assert answer.status_code == 400
        assert site.link.signals == []
        assert re.search(f'id="problem">.*{error}', answer.text)
        assert f"{body}</textarea>" in html.unescape(answer.text)
    assert send(site, SLEEPING, "packed", {}, body='{"labels": []}').status_code == 303
    assert site.link.signals[0][2] == market.Packed(labels=[])


@pytest.mark.parametrize(
    ("error", "status", "text"),
    [
        (DefiniteError(ErrorCode.EVENT_CONFLICT, "another body"), 409, "E_EVENT_CONFLICT"),
        (DefiniteError(ErrorCode.TOO_LATE, "timed out"), 409, "timed out"),
        (IndefiniteError(ErrorCode.PENDING, "no answer"), 504, "may have been stored"),
    ],
)
def test_a_rejection_is_shown_beside_the_form(site, error, status, text):
    site.link.answers["signal"] = error
    answer = send(site, SLEEPING, "approval", {"approved": "true", "reason": "fine"})
    assert answer.status_code == status
    assert text in answer.text
    assert 'value="fine"' in answer.text


def test_the_event_form_is_protected_like_other_actions(site):
    browser = site.browser()
    address = f"/transactions/{SLEEPING}/events/approval"
    form = {"field.approved": "true", "stage": "2"}
    token = {"form_token": form_token(browser.get(address).text)}
    assert browser.post(address, data=form).status_code == 403
    assert (
        browser.post(address, data=form | token, headers={"origin": "http://x.test"}).status_code
        == 403
    )
    assert browser.post(address, data=form | token | {"stage": "1"}).status_code == 400
    assert browser.get(address, params=form | token).status_code == 200
    assert site.link.signals == []


@pytest.mark.parametrize(
    ("transaction", "event"),
    [(SLEEPING, "other"), (SAGA, "approval"), (transaction_id(50), "approval"), ("x", "a")],
)
def test_there_is_no_form_for_an_unknown_event_or_flow(site, transaction, event):
    assert site.browser().get(f"/transactions/{transaction}/events/{event}").status_code == 404


def test_there_is_no_form_after_the_decision_or_while_the_deployment_is_down(site, directory):
    assert 'method="post"' not in read(site, f"/transactions/{COMMITTED}/events/quote")
    down = ConsoleSite(directory, Access(), market.PATH)
    assert 'method="post"' not in read(down, f"/transactions/{SLEEPING}/events/approval")


class Extensible(BaseModel):
    model_config = ConfigDict(extra="allow")


class Tree(BaseModel):
    child: Tree | None = None


@pytest.mark.parametrize(
    "model",
    [
        *(
            create_model("Body", value=(kind, ...))
            for kind in (
                Any,
                dict[str, int],
                list[str],
                market.Label | None,
                bool | str,
                Literal["a"] | int,
            )
        ),
        RootModel[int],
        Extensible,
        Tree,
    ],
)
def test_the_form_handles_models_that_html_inputs_cannot_express(model):
    assert fields_of(model.model_json_schema()) is None


def test_an_untouched_field_keeps_its_default_and_stays_unset():
    class Letter(BaseModel):
        team: str = Field(default_factory=lambda: "payments")
        limit: int | None = Field(default_factory=lambda: 500)
        urgent: bool | None = Field(default_factory=lambda: True)
        text: str = "Dear customer,\nthank you"
        copies: int | None = 2

    inputs = {one.name: one for one in fields_of(Letter.model_json_schema())}
    # A browser would strip the newline.
    assert "\n" not in inputs["text"].default
    assert [one.read(one.default) for one in inputs.values()] == [{}] * len(inputs)
    assert inputs["urgent"].choices["null"] == "None"
    changed = inputs["urgent"].read("null") | inputs["copies"].read("") | inputs["text"].read("")
    assert changed == {"urgent": None, "copies": None, "text": ""}


@dataclass
class Parcel:
    grams: int


@pytest.mark.parametrize(
    ("kind", "typed", "body"),
    [
        (bool, {"approval": "false"}, False),
        (str | None, {"approval": ""}, None),
        (Decimal, {"approval": "1.10"}, Decimal("1.10")),
        (SecretStr, {"approval": "canary"}, SecretStr("canary")),
        (Parcel, {"grams": "2"}, Parcel(2)),
        (None, {}, None),
    ],
)
def test_an_event_of_a_plain_type_gets_inputs(site, monkeypatch, kind, typed, body):
    monkeypatch.setattr(event_form, "_event_of", lambda *_: Event("approval", kind))
    page = read(site, f"/transactions/{SLEEPING}/events/approval")
    assert set(re.findall(r'name="field\.(\w+)"', page)) == set(typed)
    assert ('type="password"' in page) == (kind is SecretStr)
    send(site, SLEEPING, "approval", typed)
    assert [one[2].root for one in site.link.signals] == [body]
