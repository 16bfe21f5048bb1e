"""Tests fail a handler that raises `NotSent` after its provider has received a request."""

from contextlib import contextmanager, suppress

import httpx2
import pytest
import requests
from pydantic import BaseModel
from typer.testing import CliRunner

from raytx import App, Call, Flow, NotSent, Service, Tx
from raytx.cli.main import cli
from raytx.hazards.rules import hazard_in
from raytx.testing import check_service, given, provider_books

UNCONNECTED = (httpx2.ConnectError, httpx2.ConnectTimeout)


class Stay(BaseModel):
    guest: str = "ann"


@contextmanager
def not_sent_after(errors):
    try:
        yield
    except errors as error:
        raise NotSent from error


def send(verb, call):
    getattr(provider_books(), verb)(call.reference, call.idempotency_key)


def once(errors):
    def handle(verb, call):
        with not_sent_after(errors):
            send(verb, call)

    return handle


def first_of_two(verb, call):
    once(UNCONNECTED)(verb, call)
    send(verb, call)


def both_of_two(verb, call):
    with not_sent_after(UNCONNECTED):
        send(verb, call)
        send(verb, call)


def recorded_twice(verb, call):
    with not_sent_after(UNCONNECTED):
        send(verb, call)
        getattr(provider_books(), "capture" if verb == "hold" else verb)(call.reference)


def with_retry(verb, call):
    with suppress(httpx2.ReadTimeout):
        return send(verb, call)
    return once(UNCONNECTED)(verb, call)


def deposits(hold=send, capture=send, release=send):
    class Deposits(Service):
        name = "deposits"
        call_ms_max = 2_000

        def prepare_take(self, call: Call, stay: Stay) -> str:
            hold("hold", call)
            return "held"

        async def commit_take(self, call: Call, result: str) -> None:
            capture("capture", call)

        async def rollback_take(self, call: Call, result: str) -> None:
            release("release", call)

    return Deposits()


def app_of(service):
    @Flow.define(services=[service], example=lambda _: Stay())
    async def book(tx: Tx, stay: Stay) -> None:
        await tx.step(service.prepare_take, stay)

    return App(flows=[book])


wrong_app = app_of(deposits(hold=both_of_two))


@pytest.mark.parametrize("verb", ["hold", "capture", "release"])
@pytest.mark.parametrize(
    ("handle", "is_false"),
    [
        (send, False),
        (once(UNCONNECTED), False),
        (once(ConnectionRefusedError), False),
        (once(requests.ConnectTimeout), False),
        (first_of_two, False),
        (recorded_twice, False),
        (once(httpx2.TransportError), True),
        (once(ConnectionError), True),
        (once(requests.ConnectionError), True),
        (both_of_two, True),
        (with_retry, True),
    ],
)
def test_only_a_first_request_that_cannot_connect_may_raise_it(verb, handle, is_false):
    report = check_service(deposits(**{verb: handle}), {"take": [Stay()]}, cases=0)
    assert [hazard_in(note) for note in report.notes] == ["false_not_sent"] * is_false
    assert report.ok is not is_false


def test_the_command_fails_and_names_the_line():
    result = CliRunner().invoke(
        cli, ["test", "--app", f"{__name__}:wrong_app", "--only=contract", "--seconds=1e-9"]
    )
    output = " ".join(result.output.split())
    assert result.exit_code == 1
    assert "test_false_not_sent.py, line" in output
    assert "a later request cannot connect" in output


def down_at_first(*, has_sent):
    calls = []

    def handle(verb, call):
        calls.append(call)
        if has_sent or len(calls) > 1:
            send(verb, call)
        if len(calls) == 1:
            raise NotSent

    return app_of(deposits(hold=handle))


def test_a_scenario_fails_if_its_fake_raises_it_after_a_request():
    with pytest.raises(AssertionError, match="raised NotSent"):
        given(down_at_first(has_sent=True)).submitted("book", Stay()).run()


@pytest.mark.parametrize("fault", ["twice", "overlap"])
def test_the_simulator_leaves_no_hold_for_a_request_that_was_not_sent(fault):
    calls = []

    def only_second_connects(verb, call):
        calls.append(call)
        if len(calls) != 2:
            raise NotSent
        send(verb, call)

    scenario = given(app_of(deposits(hold=only_second_connects))).submitted("book", Stay())
    ended = scenario.provider("deposits", fault, after_ms=1).expect("COMMITTED")
    assert [hold.state for hold in ended.provider_books("deposits").holds.values()] == ["captured"]


def over_http(paths, *, is_plain, is_in_state):
    """Return a service whose every request raises `NotSent`. Its fake records only a "/debit"."""

    def answer(request):
        key = request.headers["Idempotency-Key"]
        if request.url.path == "/debit" and is_in_state:
            provider_books().state[key] = "debited"
        elif request.url.path == "/debit":
            provider_books().hold(key, key)
            provider_books().capture(key)
        return httpx2.Response(200)

    options = {"base_url": "http://fake", "transport": httpx2.MockTransport(answer)}

    class Vouchers(Service):
        name = "vouchers"

        async def perform_debit(self, call: Call, stay: Stay) -> None:
            # The check itself may add what earlier steps have stored. That is no request.
            provider_books().state["earlier"] = True
            async with httpx2.AsyncClient(**options) as http:
                for path in paths:
                    with not_sent_after(UNCONNECTED):
                        await http.post(path, headers={"Idempotency-Key": call.idempotency_key})

    class PlainVouchers(Vouchers):
        def perform_debit(self, call: Call, stay: Stay) -> None:
            with httpx2.Client(**options) as http:
                for path in paths:
                    with not_sent_after(UNCONNECTED):
                        http.post(path, headers={"Idempotency-Key": call.idempotency_key})

    return PlainVouchers() if is_plain else Vouchers()


@pytest.mark.parametrize("is_in_state", [False, True])
@pytest.mark.parametrize("is_plain", [False, True])
@pytest.mark.parametrize(("paths", "is_false"), [(["/debit"], False), (["/debit", "/left"], True)])
def test_a_request_that_the_fake_does_not_record_may_fail_too(
    paths, is_false, is_plain, is_in_state
):
    service = over_http(paths, is_plain=is_plain, is_in_state=is_in_state)
    report = check_service(service, {"debit": [Stay()]}, cases=0)
    assert [hazard_in(note) for note in report.notes] == ["false_not_sent"] * is_false
