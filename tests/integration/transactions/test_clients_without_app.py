"""A client that has not imported the app gets the same transactions as one that has."""

import os
import pickle
import sys
import uuid
from contextlib import closing
from datetime import UTC, date, datetime, timedelta, timezone
from decimal import Decimal
from ipaddress import IPv4Address
from pathlib import Path

import numpy as np
import pytest
from msgspec.structs import replace
from pydantic import BaseModel, Field, SecretStr, create_model

from integration import batch_app, invoices_app
from integration.invoices_app import Card, Invoice, Note, Tier, Transfer, bill, prices
from integration.set_ups import ON_RAY_AT_NIGHT, SET_UPS, deployed
from integration.without_app import without_app
from polling import WAIT_S, until
from raytx import (
    App,
    DefiniteError,
    Flow,
    IndefiniteError,
    Operator,
    RaytxError,
    TransactionQuery,
    connect,
)
from raytx.deploy.input_rules import input_rules_of
from raytx.orchestrator.shard.actor import Shard
from raytx.orchestrator.transaction_log.reader import LogReader

pytestmark = pytest.mark.gate_on_postgres

APP = "integration.invoices_app:app"
BATCH_APP = "integration.batch_app:app"
ANN = {"customerId": "Ann"}
INPUTS = [
    ANN,
    ANN | {"currency": "EUR", "tags": ["new"], "ignored": 1},
    ANN | {"price": "1.005"},
    ANN | {"price": Decimal("300.0"), "gross": 10},
    ANN | {"price": 2.5, "gross": np.int64(7), "tags": np.array(["a", "b"])},
    ANN | {"payment": {"kind": "card", "token": "tok_1"}},
    ANN | {"payment": {"kind": "card", "token": SecretStr("tok_1")}},
    ANN | {"payment": {"kind": "transfer", "IBAN": "DE02"}},
    *(ANN | {"reference": one} for one in (7, "7", Decimal(7), uuid.UUID(int=7))),
    ANN | {"tier": "gold", "seats": {"a", "b", "c"}, "tags": ("x", "y")},
    ANN | {"due": date(2030, 1, 2), "grace": timedelta(days=3)},
    ANN | {"due": datetime(2030, 1, 2, tzinfo=UTC)},
    ANN | {"due": datetime(2030, 1, 2, 3, tzinfo=timezone(timedelta(hours=2)))},
    ANN | {"due": "2030-01-02", "origin": "10.0.0.1"},
    ANN | {"origin": IPv4Address("10.0.0.1")},
    ANN | {"origin": Path("10.0.0.1")},
    ANN | {"notes": {"z": (1, 2), "a": Decimal("1.0"), "set": {3}, "raw": b"x", "map": {1: None}}},
]

on_ray_at_night = pytest.mark.parametrize("client", ON_RAY_AT_NIGHT, indirect=True)


@pytest.fixture(params=SET_UPS[:2])
def client(request):
    with deployed(APP, request.param, request) as client:
        yield client


def stored(client, key):
    with closing(LogReader(client.deployment.place.read_log())) as log:
        begun = log.by_key(key).begun
    return begun.input, begun.fingerprint


@on_ray_at_night
def test_an_input_has_one_fingerprint_in_either_order(client):
    def submit_all(client, prefix, inputs=INPUTS, wait_s=WAIT_S):
        handles = [client.submit("bill", one, key=f"{prefix}{n}") for n, one in enumerate(inputs)]
        outcomes = [handle.outcome(wait_s) for handle in handles]
        assert all(outcome.committed for outcome in outcomes)
        return [(outcome.transaction, outcome.value) for outcome in outcomes]

    assert submit_all(client, "a") == without_app(submit_all, client, "a")
    assert without_app(submit_all, client, "b") == submit_all(client, "b")
    for number in range(len(INPUTS)):
        assert stored(client, f"a{number}") == stored(client, f"b{number}"), INPUTS[number]


@pytest.mark.usefixtures("prompt_interruptions")
def test_a_wrong_input_names_its_field_and_harms_no_other(client, monkeypatch):
    monkeypatch.setattr("raytx.orchestrator.shard.input_validation.VALIDATION_S_MAX", 0.5)

    def errors(client):
        inputs = [
            {},
            ANN | {"price": "much"},
            ANN | {"payment": {"kind": "card"}},
            ANN | {"notes": {"file": object()}},
            {"customerId": "unlisted"},
            {"customerId": "offline"},
            {"customerId": "endless"},
        ]
        found = []
        for send in (client.submit, client.start):
            for number, data in enumerate(inputs):
                try:
                    handle = send("bill", data, key=f"k{number}")
                    (handle if send == client.start else handle.accepted()).answer(WAIT_S)
                except RaytxError as error:
                    found.append((error.code, error.field, error.message))
        return found, client.submit("bill", ANN, key="k0").outcome(WAIT_S).committed

    found, has_committed = without_app(errors, client)
    invalid = "E_INVALID_INPUT"
    assert [one[:2] for one in found] == 2 * [
        (invalid, "customerId"),
        (invalid, "price"),
        (invalid, "payment.card.token"),
        (invalid, "notes.file"),
        (invalid, ""),
        ("E_UNREACHABLE", ""),
        (invalid, ""),
    ]
    assert all(field in message for _, field, message in found)
    assert "KeyError" in found[4][2]
    assert all("invoices_app.py" in message for *_, message in found[4:7])
    assert has_committed


@pytest.mark.needs_ray
def test_a_validator_that_ends_the_shard_fails_only_its_own_submit(request):
    def submit_both(client):
        fatal = client.submit("bill", {"customerId": "fatal"})
        harmless = client.submit("bill", ANN, wait_ms=60_000)
        with pytest.raises(RaytxError, match="validator that crashes"):
            fatal.outcome(WAIT_S)
        return harmless.outcome(WAIT_S).committed

    with deployed(APP, "on Ray", request) as client:
        assert without_app(submit_both, client)


@on_ray_at_night
def test_every_request_by_name_needs_no_app(client):
    def use(data):
        with connect(data, start=False) as joined:
            # Each of these follows its submit at once, and must not overtake it.
            first = joined.submit("review", {}, key="first")
            event = joined.signal("approved", {"text": "yes"}, key="first")
            found = joined.lookup(key="first")
            joined.submit("review", {}, key="second")
            cancel = joined.cancel(key="second")
            assert event.answer(WAIT_S) == first.outcome(WAIT_S).transaction
            assert found.outcome(WAIT_S).value == {"text": "yes"}
            assert not cancel.outcome(WAIT_S).not_found

            started = joined.start("bill", ANN, key="started").answer(WAIT_S)
            assert joined.start("bill", ANN, key="started").answer(WAIT_S) == started
            joined.start("review", {}, key="visit").answer(WAIT_S)
            with pytest.raises(DefiniteError, match=r"E_KEY_CONFLICT.*only in 'ticket'"):
                joined.start("review", {}, key="visit").answer(WAIT_S)
            for send in (joined.submit, joined.start):
                with pytest.raises(DefiniteError, match=r"E_UNKNOWN_SAGA.*bill, review"):
                    send("bil", ANN, key="typo")
            with pytest.raises(DefiniteError, match="E_UNKNOWN"):
                joined.batch("none").answer(WAIT_S)

            assert joined.query("prices", "of", {"text": "a"}).answer(WAIT_S) == {"text": "A"}
            assert len(joined.transactions(TransactionQuery(flow="Review")).answer(WAIT_S)) == 3
            assert next(iter(joined.changes(follow=False))).key == "first"
            Operator(joined).pause(flow="review", who="ann", reason="a test")
            joined.submit("bill", ANN, key="unread")

    without_app(use, client.deployment.place.data)
    assert client.lookup(key="unread").outcome(WAIT_S).committed


def test_a_batch_is_started_watched_and_cancelled_without_the_app(tmp_path):
    def use(client, night):
        assert client.submit("nightly", night, key="night").outcome(WAIT_S).committed
        until(lambda: client.batch("report").answer(WAIT_S).open, 2)
        progress = client.batch("report").answer(WAIT_S)
        assert (progress.total, progress.committed) == (4, 1)
        assert progress.aborted == {"DECLINED": 1}
        assert client.cancel_batch("report").answer(WAIT_S) == 2
        until(lambda: client.transactions(TransactionQuery(key="report")).answer(WAIT_S))
        result = client.lookup(key="report").outcome(WAIT_S).value
        assert "integration.batch_app" not in sys.modules
        return result["committed"], result["aborted"]

    for person in "ann", "broke", "slow", "slower":
        batch_app.note(tmp_path, "people", person)
    night = {"folder": str(tmp_path), "sleep_s": 86_400}
    with connect(tmp_path / "data", app=BATCH_APP, in_process=True) as client:
        assert without_app(use, client, night) == (1, {"DECLINED": 1, "E_CANCELLED": 2})


@on_ray_at_night
def test_a_forked_client_needs_no_app(client):
    def fork(data):
        with connect(data, start=False) as joined:
            if not (child := os.fork()):
                os._exit(not joined.submit("bill", ANN, key="child").outcome(WAIT_S).committed)
            return os.waitpid(child, 0)[1]

    assert without_app(fork, client.deployment.place.data) == 0


@on_ray_at_night
def test_a_program_that_has_imported_the_app_validates_at_once(client):
    with connect(client.deployment.place.data, start=False) as joined:
        with pytest.raises(DefiniteError, match="customerId"):
            joined.submit("bill", {})
        assert joined.submit(bill, ANN).outcome(WAIT_S).value == Note(text="ann 1.00 EUR 0")
        assert joined.query(prices.query_of, {"text": "a"}).answer(WAIT_S) == Note(text="A")


def test_a_deployment_from_an_object_validates_models_too(tmp_path):
    class Newer(Invoice):
        pass

    models = [
        Invoice(customerId="Ann"),
        Invoice(customerId="Ann", gross=10, tier=Tier.GOLD, payment=Transfer(IBAN="DE02")),
        ANN | {"payment": Card(token="tok_1"), "tier": Tier.GOLD},
        Newer(customerId="Ann"),
    ]
    with connect(tmp_path, app=invoices_app.app, in_process=True) as client:
        copy = pickle.loads(pickle.dumps(client))
        assert copy.deployment.own_app() is None
        for number, model in enumerate(models):
            own = client.submit(bill, model, key=f"own{number}").outcome(WAIT_S)
            other = copy.submit(bill, model, key=f"copy{number}").outcome(WAIT_S)
            assert own.value == other.value
            assert stored(client, f"own{number}") == stored(client, f"copy{number}")


@pytest.mark.parametrize("allow", [[], ["unread_refusal"]])
def test_an_unread_refusal_follows_the_rules_of_the_app(tmp_path, allow):
    def close(client):
        try:
            with client:
                client.submit("bill", {})
        except DefiniteError as error:
            return error.code
        return ""

    with connect(tmp_path, app=App(flows=[bill], allow=allow), in_process=True) as client:
        assert without_app(close, client) == ("" if allow else "E_INVALID_INPUT")


def test_a_lazy_client_without_the_app_waits_for_the_first_start(tmp_path):
    with connect(tmp_path, start=False, lazy=True) as lazy:
        order = lazy.submit("bill", ANN)
        started = lazy.start("bill", ANN, key="started")
        unknown = lazy.submit("bil", ANN)
        price = lazy.query("prices", "of", {"text": "a"}, timeout_s=WAIT_S)
        with connect(tmp_path, app=invoices_app.app, in_process=True):
            assert order.outcome(WAIT_S).committed
            assert started.answer(WAIT_S)
            assert price.answer(WAIT_S) == {"text": "A"}
            with pytest.raises(DefiniteError, match="E_UNKNOWN_SAGA"):
                unknown.outcome(WAIT_S)


def app_with(*models):
    """An app that has one version of a flow for each input model."""

    async def echo(tx, order):
        return order.model_dump()

    flows = [
        Flow(name="echo", version=version, input=model, run=echo, services=[])
        for version, model in enumerate(models, 1)
    ]
    return App(flows=flows)


class Plain(BaseModel):
    item: str


class Wrapped(Plain):
    paper: str = "brown"


class Addressed(Plain):
    street: str


def test_a_key_keeps_its_transaction_across_a_deploy(tmp_path):
    with connect(tmp_path, app=app_with(Plain), in_process=True) as client:
        copy = pickle.loads(pickle.dumps(client))
        first = copy.submit("echo", {"item": "pen"}, key="k").outcome(WAIT_S)
    until(lambda: copy._opened().has_failed)
    with connect(tmp_path, app=app_with(Plain, Wrapped), in_process=True) as client:
        for one in (copy, client):
            again = one.submit("echo", {"item": "pen"}, key="k").outcome(WAIT_S)
            assert again.transaction == first.transaction
        assert copy.submit("echo", {"item": "pen"}).outcome(WAIT_S).value["paper"] == "brown"


def test_an_input_that_fits_only_the_pinned_version_is_accepted(tmp_path):
    with connect(tmp_path, app=app_with(Plain, Addressed), in_process=True) as client:
        copy = pickle.loads(pickle.dumps(client))
        with pytest.raises(DefiniteError, match="street"):
            copy.submit("echo", {"item": "pen"}).outcome(WAIT_S)
        Operator(client).pin("echo", 1, who="ann", reason="a test")
        assert copy.submit("echo", {"item": "pen"}).outcome(WAIT_S).committed


def test_a_field_that_the_deployed_model_lacks_is_not_dropped(tmp_path):
    def send(client):
        newer = create_model("Note", __module__="integration.invoices_app", text=str, ink=(str, ""))
        own = create_model("Own", customer=(str, Field(alias="customerId")))
        assert client.submit("bill", own(customerId="Ann")).outcome(WAIT_S).committed
        unset = ANN | {"notes": {"first": newer(text="a")}}
        assert client.submit("bill", unset).outcome(WAIT_S).committed
        given = ANN | {"notes": {"first": newer(text="a", ink="red")}}
        with pytest.raises(DefiniteError, match="'ink' is a field of the input in this process"):
            client.submit("bill", given).outcome(WAIT_S)
        # A queue's consumer must keep such a message.
        with pytest.raises(IndefiniteError, match="run the same code"):
            client.start("bill", given, key="k").answer(WAIT_S)

    with connect(tmp_path, app=invoices_app.app, in_process=True) as client:
        without_app(send, client)


@pytest.fixture
def previous_release(monkeypatch):
    """Start deployments as 0.13.0 does, whose shards validate no inputs."""

    def older_rules(app, app_path):
        return replace(input_rules_of(app, app_path), shards_validate=False)

    async def unknown_method(_shard, _payload):
        raise IndefiniteError("E_UNREACHABLE", "no such method")

    monkeypatch.setattr("raytx.deploy.launch.input_rules_of", older_rules)
    monkeypatch.setattr(Shard, "validate", unknown_method)


@pytest.mark.usefixtures("previous_release")
def test_a_client_imports_the_app_of_a_deployment_that_cannot_validate(tmp_path):
    def send(client, result):
        assert client.submit("report", result, key="submitted").outcome(WAIT_S).committed
        assert client.start("report", result, key="started").answer(WAIT_S)

    result = batch_app.Report(folder="", total=0, committed=0, aborted={}, aborted_keys=[])
    with connect(tmp_path, app=BATCH_APP, in_process=True) as client:
        without_app(send, client, result.model_dump())


@pytest.mark.usefixtures("previous_release")
@pytest.mark.parametrize("app", [APP, invoices_app.app], ids=["import fails", "no path"])
def test_a_client_that_cannot_import_that_app_is_told_the_remedy(tmp_path, app):
    def send(client):
        with pytest.raises(IndefiniteError, match="upgrade the deployment"):
            client.submit("bill", ANN).outcome(WAIT_S)
        with pytest.raises(IndefiniteError, match="upgrade the deployment"):
            client.start("bill", ANN, key="k").answer(WAIT_S)

    with connect(tmp_path, app=app, in_process=True) as client:
        without_app(send, client)


@pytest.mark.usefixtures("previous_release")
def test_a_waiting_submit_fails_once_such_a_deployment_has_started(tmp_path):
    with connect(tmp_path, start=False, lazy=True) as lazy:
        order = lazy.submit("bill", ANN, key="k")
        with connect(tmp_path, app=APP, in_process=True):
            with pytest.raises(IndefiniteError, match="upgrade the deployment"):
                order.outcome(WAIT_S)
            assert lazy.submit("bill", ANN, key="k").outcome(WAIT_S).committed
