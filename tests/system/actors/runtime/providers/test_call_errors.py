"""The errors that real SDKs raise for the answers of a local server."""

import json
import smtplib
import socket
import threading
from http.server import BaseHTTPRequestHandler, HTTPServer
from itertools import count

import pytest

from raytx.actors.runtime.providers.call_errors import (
    diagnose_call,
    is_bad_request,
    is_unreachable,
    requested_delay,
)
from raytx.actors.runtime.providers.provider import Provider
from raytx.app_code.user_code import describe_failure
from raytx.definitions.settings import BreakerPolicy
from raytx.wire.reasons import Reason

# This status makes the server close the connection without an answer.
CUT = 0


class ScriptedAnswer(BaseHTTPRequestHandler):
    def do_POST(self):
        self.rfile.read(int(self.headers.get("Content-Length", 0)))
        status, code = self.server.answer
        if status != CUT:
            body = json.dumps({"__type": code, "error": {"code": code, "message": "no"}}).encode()
            self.send_response(status)
            self.send_header("Content-Length", str(len(body)))
            self.end_headers()
            self.wfile.write(body)

    def log_message(self, *_): ...


@pytest.fixture(scope="module")
def server():
    with HTTPServer(("127.0.0.1", 0), ScriptedAnswer) as started:
        threading.Thread(target=started.serve_forever, daemon=True).start()
        yield started
        started.shutdown()


@pytest.fixture(autouse=True)
def _without_proxies(monkeypatch):
    monkeypatch.setenv("no_proxy", "*")


def call_stripe(url):
    stripe = pytest.importorskip("stripe")
    client = stripe.StripeClient("sk_test_x", base_addresses={"api": url}, max_network_retries=0)
    client.v1.payment_intents.create({"amount": 1, "currency": "eur"})


def call_aws(url):
    session = pytest.importorskip("botocore.session").Session()
    config = pytest.importorskip("botocore.config").Config(
        retries={"total_max_attempts": 1}, defaults_mode="legacy"
    )
    keys = {"aws_access_key_id": "x", "aws_secret_access_key": "x"}
    client = session.create_client("sqs", "eu-west-1", endpoint_url=url, config=config, **keys)
    try:
        client.send_message(QueueUrl=url, MessageBody="x")
    finally:
        client.close()


def error_of(call, port):
    try:
        call(f"http://127.0.0.1:{port}")
    except Exception as error:  # noqa: BLE001 - each SDK has its own classes
        return error
    pytest.fail("the call has succeeded")


def kind_of(error):
    if requested_delay(error).is_rate_limit:
        return "rate limit"
    provider = Provider("cards", BreakerPolicy(failures=3), count().__next__)
    for number in range(10):
        provider.failed(f"t{number}", error, "failed")
    assert bool(provider.report()) == is_unreachable(error)
    _, reason = diagnose_call(describe_failure(error), error)
    if reason is Reason.OTHER:
        return "bug"
    return "outage" if is_unreachable(error) else "busy"


def kinds_of(error):
    """Classify an error alone, as a cause, in nested groups, and in a group that is a cause."""
    wrapped = RuntimeError("failed")
    translated = RuntimeError("failed")
    wrapped.__cause__ = error
    translated.__cause__ = group = ExceptionGroup("", [ExceptionGroup("", [error]), wrapped])
    return {kind_of(one) for one in (error, wrapped, group, translated)}


@pytest.mark.parametrize(
    ("call", "answer", "kind"),
    [
        *((call, (CUT, ""), "outage") for call in (call_stripe, call_aws)),
        *((call, (503, "down"), "outage") for call in (call_stripe, call_aws)),
        *((call, (409, "in_use"), "busy") for call in (call_stripe, call_aws)),
        *((call, (429, "slow"), "rate limit") for call in (call_stripe, call_aws)),
        *((call, (400, "invalid"), "bug") for call in (call_stripe, call_aws)),
        (call_stripe, (402, "card_declined"), "bug"),
        (call_stripe, (400, "rate_limit"), "rate limit"),
        (call_aws, (400, "ThrottlingException"), "rate limit"),
        (call_aws, (400, "RequestTimeout"), "busy"),
    ],
)
def test_an_answer_is_recognised(server, call, answer, kind):
    server.answer = answer
    assert kinds_of(error_of(call, server.server_port)) == {kind}


@pytest.mark.parametrize("call", [call_stripe, call_aws])
def test_a_refused_connection_is_an_outage(call):
    with socket.socket() as closed:
        closed.bind(("127.0.0.1", 0))
        assert kinds_of(error_of(call, closed.getsockname()[1])) == {"outage"}


@pytest.mark.parametrize(
    ("code", "kind"),
    [("UNAVAILABLE", "outage"), ("DEADLINE_EXCEEDED", "outage"), ("INVALID_ARGUMENT", "bug")],
)
def test_a_grpc_status_is_recognised(code, kind):
    grpc = pytest.importorskip("grpc")
    error = grpc.aio.AioRpcError(grpc.StatusCode[code], grpc.aio.Metadata(), grpc.aio.Metadata())
    assert kinds_of(error) == {kind}


@pytest.mark.parametrize(
    ("name", "is_outage"),
    [
        ("ConnectionError", True),
        ("TimeoutError", True),
        ("BusyLoadingError", True),
        ("AuthenticationError", False),
        ("ResponseError", False),
    ],
)
def test_an_error_of_redis_is_recognised(name, is_outage):
    error = getattr(pytest.importorskip("redis"), name)("no")
    assert kinds_of(error) == {"outage" if is_outage else "bug"}


@pytest.mark.parametrize(
    ("error", "kind"),
    [
        (smtplib.SMTPSenderRefused(421, b"closing", "a@example.org"), "outage"),
        (smtplib.SMTPRecipientsRefused({"a@example.org": (421, b"closing")}), "outage"),
        (smtplib.SMTPServerDisconnected(), "outage"),
        (smtplib.SMTPDataError(451, b"try later"), "busy"),
        (smtplib.SMTPRecipientsRefused({"a@example.org": (550, b"unknown")}), "bug"),
    ],
)
def test_a_mail_servers_reply_is_recognised(error, kind):
    assert kinds_of(error) == {kind}


def test_an_outage_hides_no_bug_in_its_group_but_counts_for_the_breaker():
    group = ExceptionGroup("", [socket.gaierror("no such host"), KeyError("sku")])
    assert (kind_of(group), is_unreachable(group), is_bad_request(group)) == ("bug", True, False)
    assert diagnose_call(describe_failure(group), group) == ("KeyError: 'sku'", Reason.OTHER)
