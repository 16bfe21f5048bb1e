"""`HttpService`: its requests, its reading of responses, and its errors for invalid ones."""

from __future__ import annotations

import asyncio
import base64
import gzip
import re
import socket
import ssl
import subprocess
import sys
from collections.abc import Callable
from datetime import date, timedelta
from decimal import Decimal
from functools import partial
from pathlib import Path
from typing import Annotated, Any

import pytest
from pydantic import BaseModel, ConfigDict, Field, PlainSerializer, SecretStr
from pydantic.alias_generators import to_camel

from raytx import Call, HttpService, NotSent, NotYet, Refused, Saga, Service, Step
from raytx.actors import http_service
from raytx.actors.http_service import JsonObject
from raytx.actors.runtime.providers.async_calls import CallThread
from raytx.actors.runtime.providers.call_errors import is_unreachable
from raytx.app_code.user_code import describe_failure
from raytx.application.app import App
from raytx.errors import DefiniteError, IndefiniteError, OutsideCall
from raytx.limits import RESULT_BYTES_MAX
from raytx.testing import check_app
from raytx.wire.messages import Command, Kind
from system.actors.http_server import Request, answer, no, served, yes

SECRET = "whsec_" + base64.b64encode(b"0123456789abcdefghijklmn").decode()
CERTIFICATE = Path(__file__).with_name("self_signed.pem")
URL = "http://127.0.0.1:1/"
NOTHING = JsonObject({})
# These services outlive their tests' event loops, which close their connections on shutdown.
SERVICES: list[Service] = []
LATER = answer(202, b"", "retry-after: 30")


class Award(BaseModel):
    model_config = ConfigDict(alias_generator=to_camel, populate_by_name=True)

    card_number: SecretStr
    given_on: date
    worth: Decimal
    tags: set[str] = Field(default_factory=set)


class Awarded(BaseModel):
    new_balance: int = Field(alias="newBalance")


AWARD = Award(card_number="4711", given_on="2026-12-01", worth="1.50", tags={"b", "a", "c"})


async def ask(service: Service, kind: Kind, request=NOTHING, result=None, attempt: int = 1):
    """Handle one message as the service's actor does."""
    SERVICES.append(service)
    (operation,) = service.bound.values()
    command = Command("t1", "step", kind, attempt, epoch=1, operation=operation.name)
    return await operation.call_external(command, request, result)


def award(url: str, **options) -> HttpService:
    return HttpService("loyalty", url, operations=["award"], **options)


def url_of(server: socket.socket) -> str:
    return f"http://127.0.0.1:{server.getsockname()[1]}/"


async def test_messages_are_json_and_identical_on_every_attempt() -> None:
    async with served(yes({"newBalance": 7}), yes()) as server:
        service = HttpService("loyalty", server.url, operations={"award": (Award, Awarded)})
        result = await ask(service, Kind.PREPARE, AWARD)
        await ask(service, Kind.COMMIT, AWARD, result)
        await ask(service, Kind.ROLLBACK, AWARD, result)
        await ask(service, Kind.ROLLBACK, AWARD, None, attempt=2)
    assert result.new_balance == 7
    content = {"cardNumber": "4711", "givenOn": "2026-12-01", "worth": "1.50"}
    request = content | {"tags": ["a", "b", "c"]}
    assert [sent.message for sent in server.requests] == [
        {"type": "award.prepare", "key": "t1-step", "request": request},
        {"type": "award.commit", "key": "t1-step", "request": request, "result": {"newBalance": 7}},
        {
            "type": "award.rollback",
            "key": "t1-step",
            "request": request,
            "result": {"newBalance": 7},
        },
        {"type": "award.rollback", "key": "t1-step", "request": request, "result": None},
    ]
    assert [(one.method, one.target) for one in server.requests] == [("POST", "/loyalty")] * 4
    headers = [one.headers for one in server.requests]
    *keys, new = [one["idempotency-key"] for one in headers]
    assert keys == ["t1-step-prepare", "t1-step-commit", "t1-step-rollback"]
    # A rollback without a result must always be executed, regardless of earlier rollbacks.
    assert new.startswith("t1-step-rollback-")
    assert [one["raytx-attempt"] for one in headers] == ["1", "1", "1", "2"]
    assert {one["content-type"] for one in headers} == {"application/json"}
    assert not any(name.startswith("webhook") for one in headers for name in one)
    assert server.connections == 1


async def test_operations_without_models_use_plain_json() -> None:
    async with served(yes({"id": 5}), yes()) as server:
        service = HttpService("letters", server.url, after_commit=["send"])
        assert await ask(service, Kind.PERFORM, JsonObject({"to": ["ann"]})) == JsonObject(
            {"id": 5}
        )
        assert await ask(service, Kind.PERFORM) == NOTHING
    assert server.requests[0].message == {
        "type": "send.perform",
        "key": "t1-step",
        "request": {"to": ["ann"]},
    }


async def test_refusals_and_not_yet_answers_are_recognized() -> None:
    async with served(no("TOO_MANY", "at most 5"), LATER, answer(202)) as server:
        service = award(server.url)
        assert await ask(service, Kind.PREPARE) == Refused("TOO_MANY", "at most 5")
        later = f"{server.url.removesuffix('/loyalty')} has not decided yet"
        assert await ask(service, Kind.PREPARE) == NotYet(later, 30_000)
        assert await ask(service, Kind.PREPARE) == NotYet(later)
        with pytest.raises(IndefiniteError, match=r"award.rollback at http://127.0.0.1:.*not done"):
            await ask(service, Kind.ROLLBACK)
    async with served(no("CLOSED")) as server:
        service = award(server.url)
        assert await ask(service, Kind.COMMIT) == Refused("CLOSED")
        with pytest.raises(
            IndefiniteError,
            match="the service refused, but a rollback must never be refused: CLOSED",
        ):
            await ask(service, Kind.ROLLBACK)


async def test_a_value_that_json_cannot_express_is_refused_and_never_sent() -> None:
    async with served(yes()) as server:
        refused = await ask(award(server.url), Kind.PREPARE, JsonObject({"rate": float("nan")}))
    assert refused.code == "E_INVALID_INPUT"
    assert "rate: nan is not a JSON number" in refused.message
    assert not server.requests


def other_step(_: Request) -> bytes:
    return answer(200, {"key": "t2-step", "result": {}})


@pytest.mark.parametrize(
    ("wrong", "problem", "unreachable"),
    [
        (answer(500, b"<h1>token=hunter2</h1>"), "answered 500 Internal Server Error$", True),
        (answer(503, b"", "retry-after: 5"), "answered 503 Service Unavailable$", True),
        (answer(404), "answered 404 Not Found$", False),
        (answer(201, {"key": "t1-step"}), "answered 201 Created$", False),
        (answer(200, b"<h1>Welcome</h1>"), "answered 200 without a JSON object$", False),
        (answer(200, ["t1-step"]), "answered 200 without a JSON object$", False),
        (answer(200, b"\x1f\x8b", "content-encoding: gzip"), "without a JSON object$", False),
        (answer(200, {"result": {}}), "answered 200 without the step's key$", False),
        (other_step, "answered 200 for another step$", False),
        (yes([]), "its result is invalid: input: Input should be a valid dictionary$", False),
        (answer(409, b"locked"), "answered 409 without a JSON object$", False),
        (no(""), "answered 409 without a valid code", False),
        (no(5), "answered 409 without a valid code", False),
        (no("x" * 65), "answered 409 without a valid code", False),
        (answer(307, b"", "location: /other"), "Redirect: redirects are not followed", False),
        (answer(401), "answered 401 Unauthorized: the requests are not signed: set RAYTX_", False),
        (answer(403), "answered 403 Forbidden: the requests are not signed: set RAYTX_", False),
        (
            b"HTTP/1.1 200 OK\r\ncontent-length: 99\r\nconnection: close\r\n\r\n{",
            "no whole answer",
            True,
        ),
        (b"SSH-2.0\r\nconnection: close\r\n\r\n", "no whole answer", True),
    ],
)
async def test_a_malformed_answer_leaves_the_effect_unknown(
    wrong: bytes | Callable[[Request], bytes], problem: str, unreachable: bool
) -> None:
    async with served(wrong) as server:
        with pytest.raises(IndefiniteError, match=problem) as raised:
            await ask(award(server.url), Kind.PREPARE)
    assert raised.value.message.startswith("award.prepare at http://127.0.0.1:")
    assert "hunter2" not in raised.value.message
    assert is_unreachable(raised.value) is unreachable
    assert len(server.requests) == 1


async def test_the_call_thread_reuses_connections() -> None:
    thread = CallThread("calls")
    async with served(yes()) as server:
        service = award(server.url)
        for _ in range(3):
            assert await thread.run(partial(ask, service, Kind.PREPARE)) == NOTHING
        await asyncio.to_thread(thread.close)
    assert server.connections == 1


async def test_an_answer_is_read_only_up_to_the_limit() -> None:
    sent = b"HTTP/1.1 200 OK\r\ncontent-length: 100000000\r\n\r\n" + bytes(2 * RESULT_BYTES_MAX)
    async with served(sent, yes()) as server:
        service = award(server.url)
        with pytest.raises(IndefiniteError, match="answered 200 with more than 4,194,304 bytes"):
            await ask(service, Kind.PREPARE)
        assert await ask(service, Kind.PREPARE) == NOTHING


async def test_a_silent_or_missing_server_gives_an_error() -> None:
    async with served(b"") as server:
        with pytest.raises(IndefiniteError, match="no answer in time") as raised:
            await ask(award(server.url, call_ms_max=50), Kind.PREPARE)
        assert is_unreachable(raised.value)
    # The socket is bound but not listening, so no other process can take the port.
    with socket.socket() as closed:
        closed.bind(("127.0.0.1", 0))
        with pytest.raises(NotSent, match="no connection") as raised:
            await ask(award(url_of(closed)), Kind.PREPARE)
    assert is_unreachable(raised.value)


async def test_a_certificate_has_to_be_trusted(monkeypatch: pytest.MonkeyPatch) -> None:
    tls = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    tls.load_cert_chain(CERTIFICATE)
    async with served(yes(), tls=tls) as server:
        with pytest.raises(NotSent, match=r"no connection: .*certificate verify failed"):
            await ask(award(server.url), Kind.PREPARE)
        monkeypatch.setenv("SSL_CERT_FILE", str(CERTIFICATE))
        assert await ask(award(server.url), Kind.PREPARE) == NOTHING


async def test_the_client_ignores_the_environment_and_keeps_no_cookies(
    monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    (tmp_path / ".netrc").write_text("machine 127.0.0.1 login ann password hunter2\n")
    monkeypatch.setenv("HOME", str(tmp_path))
    cookie = answer(200, {"key": "t1-step"}, "set-cookie: session=1")
    async with served(answer(502)) as proxy, served(cookie) as server:
        for name in ("http_proxy", "HTTP_PROXY", "ALL_PROXY"):
            monkeypatch.setenv(name, proxy.url)
        service = award(server.url)
        await ask(service, Kind.PREPARE)
        await ask(service, Kind.COMMIT)
    assert not proxy.requests
    assert not any({"authorization", "cookie"} & one.headers.keys() for one in server.requests)


async def test_requests_are_signed_and_the_secret_is_never_shown(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    async with served(yes()) as server:
        monkeypatch.setenv("RAYTX_LOYALTY_SECRET", SECRET)
        for service in (award(server.url), award(server.url, secret=SECRET)):
            await ask(service, Kind.PREPARE)
        server.answers[:] = [answer(401)]
        with pytest.raises(
            IndefiniteError, match=r"the same secret .* clocks of both sides agree"
        ) as raised:
            await ask(service, Kind.PREPARE)
    for one in server.requests:
        assert one.headers["webhook-id"] == one.headers["idempotency-key"]
        assert one.headers["webhook-signature"].startswith("v1,")
    assert SECRET[6:] not in f"{raised.value!r} {service!r} {vars(service)}"


@pytest.mark.parametrize(
    ("url", "options", "problem"),
    [
        ("ftp://127.0.0.1/", {}, "`url` must begin with https:// or http:// and a host"),
        ("127.0.0.1:80", {}, "`url` must begin"),
        ("http:///award", {}, "`url` must begin"),
        ("http://127.0.0.1:99999/", {}, "`url` must begin"),
        ("http://127.0.0.1/a b", {}, "`url` must begin"),
        (None, {}, "`url` must begin"),
        ("https://ann:hunter2@127.0.0.1:x/", {}, "`url` must begin"),
        (URL, {"call_ms_max": 0}, "call_ms_max must be a whole number of ms"),
        (URL, {"operations": []}, "`operations` must name at least one"),
        (URL, {"operations": "award"}, r"write \['award'\]"),
        (
            URL,
            {"operations": ["Award"]},
            "`operations` contains the invalid name 'Award': use at most 64",
        ),
        (URL, {"operations": {"award": Award}}, r"types .* for 'award': \(request, res"),
        (URL, {"operations": {"award": (Award, 5)}}, "two types .* for 'award'"),
        (URL, {"after_commit": ["award"]}, "`operations` and `after_commit` both contain 'award'"),
    ],
)
def test_a_wrong_argument_is_refused_when_the_service_is_made(
    url: str, options: dict, problem: str
) -> None:
    with pytest.raises(DefiniteError, match=problem) as raised:
        HttpService("loyalty", url, **{"operations": ["award"]} | options)
    assert raised.value.code == "E_SERVICE_DEFINITION"
    assert "hunter2" not in str(raised.value)


def test_an_invalid_secret_is_refused_and_not_shown() -> None:
    with pytest.raises(
        DefiniteError, match="E_CONFIG: HttpService 'loyalty': the secret"
    ) as raised:
        award(URL, secret="hunter2")
    assert "hunter2" not in str(raised.value)


def test_a_missing_dependency_names_the_extra_to_install(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(http_service, "find_spec", lambda _: None)
    with pytest.raises(DefiniteError, match=re.escape("pip install 'raytx[http]'")):
        award(URL)


def test_the_http_client_is_loaded_only_on_the_first_request() -> None:
    code = (
        "import sys; from raytx import HttpService; HttpService('a', 'http://a', operations=['b']);"
        "sys.exit('httpx2' in sys.modules)"
    )
    subprocess.run([sys.executable, "-c", code], check=True)


def saga(service: Service) -> App:
    step = Step(name="award", service="loyalty", request=lambda _: {"points": 5}, compensation="-")
    return App(
        services=[service],
        flows=[Saga(name="pay", input=JsonObject, steps=[step], example=lambda n: {"number": n})],
    )


def test_simulating_an_http_service_without_a_fake_reports_what_is_missing() -> None:
    with socket.create_server(("127.0.0.1", 0)) as server:
        app = saga(award(url_of(server)))
        with pytest.raises((OutsideCall, BaseExceptionGroup)) as raised:
            check_app(app, cases=1)
    assert "create a test app" in describe_failure(raised.value)


class Mixed(HttpService):
    """Has its own operation in addition to the declared one."""

    call_ms_max = 5_000

    async def perform_count(self, call: Call, request: Award) -> Award:
        return request


def test_a_subclass_may_have_methods() -> None:
    service = Mixed("loyalty", URL, operations=["award"])
    assert service.operations() == {"count": False, "award": True}
    assert {one.call_ms_max for one in service.bound.values()} == {5_000}


@pytest.mark.parametrize("value", [b"\xff", float("nan")])
async def test_a_rollback_that_cannot_be_sent_says_what_to_do(value) -> None:
    async with served(yes()) as server:
        with pytest.raises(IndefiniteError, match="fix the model, or resolve the step"):
            await ask(award(server.url), Kind.ROLLBACK, JsonObject({"value": value}))
    assert server.requests == []


class Quote(BaseModel):
    price: Decimal = Decimal(0)
    count: int = 0
    more: dict[str, Any] = Field(default_factory=dict)


def quoted(result: str) -> bytes:
    return answer(200, f'{{"key": "t1-step", "result": {result}}}'.encode())


async def test_numbers_of_an_answer_keep_every_digit() -> None:
    sent = '{"price": 12345678901234567.890, "count": 9007199254740993.0}'
    async with served(quoted(sent), quoted('{"price": 19.90}')) as server:
        service = HttpService("loyalty", server.url, operations={"award": (JsonObject, Quote)})
        first = await ask(service, Kind.PREPARE)
        second = await ask(service, Kind.PREPARE)
    assert str(first.price) == "12345678901234567.890"
    assert first.count == 9007199254740993
    assert str(second.price) == "19.90"


@pytest.mark.parametrize("kind", [Kind.PREPARE, Kind.PERFORM])
@pytest.mark.parametrize("number", ["1e999", "0.12345678901234567890123", "1" + "0" * 30, "NaN"])
async def test_a_number_that_would_lose_precision_is_refused_and_its_field_is_named(
    kind, number
) -> None:
    declared = {"operations" if kind is Kind.PREPARE else "after_commit": {"award": (Quote, Quote)}}
    async with served(quoted(f'{{"more": {{"limit": {number}}}}}')) as server:
        with pytest.raises(IndefiniteError, match=r"more\.limit: "):
            await ask(HttpService("loyalty", server.url, **declared), kind, Quote())


class Charge(BaseModel):
    model_config = ConfigDict(ser_json_timedelta="float", ser_json_bytes="hex")

    amount: Annotated[Decimal, PlainSerializer(lambda value: int(value * 100), when_used="json")]
    hold_for: timedelta
    nonce: bytes


async def test_requests_and_results_are_sent_in_the_json_form_of_their_model() -> None:
    charge = Charge(amount="12.50", hold_for=timedelta(minutes=5), nonce=b"\xff")
    async with served(yes()) as server:
        service = HttpService("loyalty", server.url, operations={"award": (Charge, Charge)})
        await ask(service, Kind.COMMIT, charge, charge)
    message = server.requests[0].message
    assert message["request"] == {"amount": 1250, "hold_for": 300.0, "nonce": "ff"}
    assert message["result"] == message["request"]


@pytest.mark.parametrize("encoding", ["utf-8-sig", "utf-16"])
async def test_an_answer_may_have_a_byte_order_mark_and_be_compressed(encoding: str) -> None:
    content = '{"key": "t1-step", "result": {"name": "Zoë"}}'.encode(encoding)
    compressed = answer(200, gzip.compress(content), "content-encoding: gzip")
    async with served(answer(200, content), compressed) as server:
        for _ in range(2):
            assert await ask(award(server.url), Kind.PREPARE) == JsonObject({"name": "Zoë"})


@pytest.mark.parametrize("status", [429, 503])
@pytest.mark.parametrize("kind", [Kind.PREPARE, Kind.COMMIT, Kind.ROLLBACK])
async def test_a_busy_participant_says_when_to_try_again(status: int, kind: Kind) -> None:
    async with served(answer(status, b"", "retry-after: 30")) as server:
        with pytest.raises(IndefiniteError) as raised:
            await ask(award(server.url), kind)
    assert raised.value.retry_after_ms == 30_000


async def test_a_login_is_sent_and_never_shown() -> None:
    async with served(answer(500), answer(202)) as server:
        service = award(server.url.replace("//", "//ann:hunter2@"))
        with pytest.raises(IndefiniteError) as raised:
            await ask(service, Kind.PREPARE)
        later = await ask(service, Kind.PREPARE)
    assert server.requests[0].headers["authorization"] == "Basic YW5uOmh1bnRlcjI="
    assert "hunter2" not in f"{raised.value!r} {later!r} {vars(service)}"


async def test_half_a_surrogate_pair_in_a_refusal_can_be_stored() -> None:
    async with served(no("CLOSED", "cut \ud83d"), no("\ud83d")) as server:
        assert (await ask(award(server.url), Kind.PREPARE)).message.encode().startswith(b"cut ")
        with pytest.raises(IndefiniteError, match="without a valid code"):
            await ask(award(server.url), Kind.PREPARE)


@pytest.mark.parametrize("kind", [None, int | None, dict[str, int] | None])
async def test_a_null_result_is_none_if_its_type_allows_that(kind) -> None:
    async with served(yes()) as server:
        service = HttpService("loyalty", server.url, operations={"award": (JsonObject, kind)})
        assert (await ask(service, Kind.PREPARE)).root is None
