"""An error names the same field in Python, on every route and through `error_response`."""

from __future__ import annotations

import pickle
from datetime import timedelta

import pytest
from pydantic import BaseModel, Field, model_validator
from starlette.applications import Starlette
from starlette.routing import Route
from starlette.testclient import TestClient

from polling import WAIT_S
from raytx import (
    App,
    Event,
    Flow,
    MissingResultsError,
    RaytxError,
    SerializableService,
    State,
    Tx,
    connect,
)
from raytx.serve import create_app, error_response
from raytx.serve.documents import RequestError


class Booking(BaseModel):
    first_day: int = 1
    last_day: int = 2
    beds: int = Field(1, alias="No. of Beds")
    extras: dict[str, int] = {}

    @model_validator(mode="after")
    def is_in_order(self) -> Booking:
        if self.first_day > self.last_day:
            raise ValueError("the stay ends before it begins")
        return self


class Hotel(SerializableService):
    name = "hotel"

    def transact_book(self, state: State, request: Booking) -> Booking:
        return request

    def query_rate(self, state: State, request: Booking) -> Booking:
        return request

    def query_faulty(self, state: State, request: Booking) -> Booking:
        raise LookupError("rate: missing")


changed = Event("changed", Booking)


async def stay(tx: Tx, booking: Booking) -> None:
    await tx.wait(changed, timeout=timedelta(days=1))


flow = Flow(name="stay", input=Booking, run=stay, services=[], events=[changed])
app = App(services=[Hotel()], flows=[flow])
MISTAKES = [
    ({"first_day": "soon"}, "first_day"),
    ({"No. of Beds": "two"}, "No. of Beds"),
    ({"extras": {"cot: small": "yes"}}, "extras.cot: small"),
    ({"first_day": 5}, ""),
]


@pytest.fixture(scope="module")
def client(tmp_path_factory):
    with connect(tmp_path_factory.mktemp("fields") / "data", app=app, in_process=True) as found:
        found.submit(flow, {}, key="open").waiting().answer(WAIT_S)
        yield found


@pytest.fixture
def http(client):
    with TestClient(create_app(client, allowed_hosts=["*"])) as found:
        yield found


def error_of(call) -> RaytxError:
    with pytest.raises(RaytxError) as caught:
        call()
    return caught.value


def response_to(error: RaytxError):
    def fail(_):
        raise error

    own = Starlette(routes=[Route("/", fail)], exception_handlers={RaytxError: error_response})
    return TestClient(own).get("/")


@pytest.mark.parametrize(("body", "field"), MISTAKES)
def test_every_route_names_the_field(http, body, field) -> None:
    for path in (
        "/v1/flows/stay/transactions",
        "/v1/services/hotel/queries/rate",
        "/v1/transactions/events/changed?key=open",
    ):
        answer = http.post(path, json=body, headers={"Idempotency-Key": "new"})
        assert (answer.status_code, answer.json().get("field", "")) == (422, field), path


@pytest.mark.parametrize(("body", "field"), MISTAKES)
def test_every_method_of_the_client_names_the_field(client, body, field) -> None:
    for call in (
        lambda: client.submit("stay", body),
        lambda: client.query("hotel", "rate", body).answer(),
        lambda: client.snapshot({"one": ("hotel", "rate", body)}).answer(),
        lambda: client.signal("changed", body, key="open").answer(),
        lambda: client.signal(changed, body, key="open"),
    ):
        error = error_of(call)
        assert error.code == "E_INVALID_INPUT"
        assert error.field == field
        assert error.is_missing is False
        assert response_to(error).json().get("field", "") == field


@pytest.mark.parametrize(
    ("call", "field", "is_missing"),
    [
        (lambda client: client.submit("stay", {}, deadline_ms=-5), "deadline_ms", False),
        (lambda client: client.submit("stay", {}, key=""), "key", False),
        (lambda client: client.submit("stay", {"last_day": 9}, key="open").outcome(), "key", False),
        (lambda client: client.submit("stya", {}), "saga", True),
        (lambda client: client.query("motel", "rate"), "service", True),
        (lambda client: client.query("hotel", "rates").answer(), "name", True),
        (lambda client: client.query("hotel", "faulty").answer(), "", False),
        (lambda client: client.signal("chnged", key="open").answer(), "event", True),
        (lambda client: client.signal(changed, key="open", item="\n"), "item", False),
        (lambda client: client.lookup(key="unused").outcome(), "", True),
        (lambda client: client.lookup(transaction="7"), "transaction", False),
    ],
)
def test_an_error_names_its_argument_and_says_whether_it_exists(client, call, field, is_missing):
    error = error_of(lambda: call(client))
    assert error.field == field
    assert error.is_missing == is_missing


@pytest.mark.parametrize(
    ("query", "status"),
    [("hotel/queries/faulty", 500), ("hotel/queries/rates", 404), ("motel/queries/rate", 404)],
)
def test_a_failed_or_unknown_query_blames_no_member_of_the_body(http, query, status) -> None:
    answer = http.post(f"/v1/services/{query}", json={})
    assert answer.status_code == status
    assert answer.json().get("field") is None


def test_missing_results_are_gone_and_not_worth_a_retry() -> None:
    answer = response_to(MissingResultsError("its value has been erased"))
    assert answer.status_code == 410
    assert answer.json()["code"] == "E_RESULTS_MISSING"
    assert "retry-after" not in answer.headers


def test_a_refused_request_survives_pickling() -> None:
    error = RequestError(400, "the key is not UTF-8", "key")
    assert vars(pickle.loads(pickle.dumps(error))) == vars(error)
