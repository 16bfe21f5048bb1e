"""A request in a flow means what a plain request means, or its step fails at once."""

import logging
import ssl
import subprocess
import time

import flask
import httpx2
import pytest

from databases.banks import ONCE, sql
from raytx import DefiniteError, Refused, Web
from raytx_web import after_commit, references
from raytx_web.envelope import REQUESTS_MAX
from web_services.web_banks import Site

TAKE = {"amount": -1}
ENTRIES = "SELECT count(*) FROM entries"


def execute(rig, statement):
    with rig.site.engine.begin() as db:
        db.exec_driver_sql(statement)
    return {}


@pytest.mark.parametrize(
    "cookie",
    ["b=2", "a=2", "a=; Max-Age=0", "b=2; Path=/other", "b=2; Secure", 'b="x y"; Path=/jar'],
)
@pytest.mark.parametrize("own", [{}, {"headers": {"Cookie": "a=own"}}, {"cookies": {"c": "3"}}])
def test_cookies_pass_within_a_call_as_between_plain_requests(rig, cookie, own):
    @rig.site.plain.get("/jar")
    def jar():
        return dict(flask.request.cookies), dict(flask.request.args)

    def requests(client):
        client.get("/jar", params={"Set-Cookie": "a=1"})
        yield client.build_request("GET", "/jar", params={"Set-Cookie": cookie})
        yield client.build_request("GET", "/jar", **own)

    with httpx2.Client(base_url=rig.site.url, trust_env=False) as plain:
        expected = [plain.send(request).json() for request in requests(plain)]
    outcome = rig.call(lambda web: [response.json() for response in web.send_all(requests(web))])
    assert outcome.value == str(expected)


@pytest.mark.parametrize("own", [{}, {"Host": "own.test", "X-Tenant": "own"}])
def test_a_request_inherits_what_a_proxy_has_set(rig, own):
    def proxy(environ, start):
        return rig.site.joined(environ | {"HTTP_HOST": "shop.test", "HTTP_X_TENANT": "7"}, start)

    rig.site.faults.append(lambda deliver: deliver(proxy))
    assert rig.call(lambda web: web.get("/accounts/0", headers=own)).committed
    ((_, seen),) = rig.site.seen
    assert seen.items() >= (own or {"Host": "shop.test", "X-Tenant": "7"}).items()
    assert not {"Webhook-Signature", "Content-Type"} & seen.keys()


@pytest.mark.parametrize("sender", ["app", "gateway"])
def test_a_retry_is_not_earlier_than_retry_after(rig, sender):
    def script(web):
        times.append(time.monotonic())
        web.post("/accounts/0", json=TAKE)

    times = []
    later = [("Retry-After", "1")]
    if sender == "app":
        rig.site.plain.before_request(lambda: ("", 429, later) if len(times) == 1 else None)
    else:
        rig.site.faults.append(lambda _: ("503 Service Unavailable", later, b""))
    assert rig.call(script).committed
    assert times[1] - times[0] > 0.9


@pytest.mark.parametrize(
    ("statement", "is_read"),
    [
        ("SELECT * FROM accounts", True),
        ("DELETE FROM accounts WHERE id < 0", True),
        ("SELECT * FROM accounts FOR SHARE", False),
        ("SELECT pg_advisory_xact_lock(1)", False),
        ("LOCK TABLE entries IN SHARE MODE", False),
        ("NOTIFY everybody", False),
        ("SELECT 'with a callback'", False),
    ],
)
def test_a_post_that_leaves_nothing_behind_is_a_read(rig, statement, is_read):
    @rig.site.plain.post("/search")
    def search():
        if "callback" in statement:
            after_commit(lambda: None)
        return execute(rig, statement)

    async def search_and_take(tx):
        await tx.step("east.call", "search")
        await tx.step("east.add", (0, -1))

    rig.east.scripts["search"] = lambda web: web.post("/search")
    assert rig.run(search_and_take).code == ("" if is_read else "E_SERVICE_DEFINITION")
    assert rig.balances() == [100 - is_read, 100]
    assert rig.prepared() == [0, 0]


def test_a_post_without_the_database_may_only_lead_up_to_one_with_it(rig):
    rig.site.plain.post("/login")(lambda: "ticket")
    alone = rig.call(lambda web: web.get("/accounts/0") and web.post("/login"))
    assert "without using the database" in alone.message
    outcome = rig.call(lambda web: [web.post("/login").text, web.post("/accounts/0", json=TAKE)][0])
    assert outcome.value == "ticket"
    assert rig.balances() == [99, 100]


def test_a_handler_sees_the_responses_before_a_missing_field(rig):
    def linked(web):
        first = web.build_request("POST", "/accounts/0", json=TAKE)
        web.send_all([first, web.build_request("GET", ["accounts", web.earlier(0, "id")])])

    def careful(web):
        try:
            return linked(web)
        except Web.MissingFieldError as error:
            return Refused("NO_ID", str(error.responses[0].json()))

    assert rig.call(linked).code == "E_SERVICE_DEFINITION"
    assert rig.call(careful).message == "{'balance': 99}"
    rig.east.refusals = {Web.MissingFieldError: "SOLD_OUT"}
    assert rig.call(linked).code == "SOLD_OUT"
    assert rig.balances() == [100, 100]


def test_each_body_is_parsed_once_however_many_references_it_has(rig, monkeypatch):
    def script(web):
        body = {"account": 0, "lines": [web.earlier(0, "balance")] * 50}
        later = [web.build_request("POST", "/entries", json=body) for _ in range(3)]
        web.send_all([web.build_request("GET", "/accounts/0"), *later])

    parsed = []
    decode = references._decode
    monkeypatch.setattr(references, "_decode", lambda body: parsed.append(body) or decode(body))
    assert rig.call(script).committed is True
    assert len(parsed) == 4


@pytest.mark.parametrize(
    ("count", "headers", "words"),
    [(1, {"X-Key": "t0ps3cret\n"}, "header x-key"), (REQUESTS_MAX + 1, {}, "at most 1,000")],
)
def test_a_rejected_envelope_is_explained_and_not_sent_again(rig, count, headers, words):
    outcome = rig.call(
        lambda web: web.send_all([web.build_request("GET", "/", headers=headers)] * count)
    )
    assert outcome.code == "E_INVALID_INPUT"
    assert len(rig.site.envelopes) == 1
    assert words in outcome.message
    assert "t0ps3cret" not in outcome.message


def test_a_write_that_redirects_is_not_repeated(rig):
    @rig.site.plain.post("/form")
    def save():
        execute(rig, "INSERT INTO entries (account) VALUES (0)")
        return flask.redirect("/thanks")

    outcome = rig.call(lambda web: web.post("/form"))
    assert outcome.code == "E_SERVICE_DEFINITION"
    assert rig.site.requests == ["POST /form"]


def test_the_clients_log_has_no_query(rig, caplog):
    with caplog.at_level(logging.INFO):
        assert rig.call(lambda web: web.get("/accounts/0?key=t0ps3cret")).committed
    assert "/accounts/0" in caplog.text
    assert "t0ps3cret" not in caplog.text


def test_a_client_certificate_is_presented(rig, tmp_path, monkeypatch):
    files = certificate, key = tmp_path / "certificate.pem", tmp_path / "key.pem"
    command = (
        "openssl req -x509 -newkey ed25519 -nodes -subj /CN=a -addext subjectAltName=IP:127.0.0.1"
    )
    subprocess.run([*command.split(), "-out", certificate, "-keyout", key], check=True)
    monkeypatch.setenv("SSL_CERT_FILE", str(certificate))
    tls = ssl.create_default_context(ssl.Purpose.CLIENT_AUTH, cafile=certificate)
    tls.load_cert_chain(*files)
    tls.verify_mode = ssl.CERT_REQUIRED
    rig.east.base_url = rig.enter_context(Site(rig.urls[0], tls=tls)).url
    rig.east.tls_certificate_files = files
    assert rig.call(lambda web: web.post("/accounts/0", json=TAKE), prepare_retry=ONCE).committed
    rig.east.tls_certificate_files = certificate
    with pytest.raises(DefiniteError, match="tls_certificate_files"):
        rig.east.check_settings()


def test_the_seal_is_flushed_whatever_the_databases_default(rig):
    rig.east.url += " options=-csynchronous_commit=off"
    assert rig.call(lambda web: web.post("/accounts/0", json=TAKE)).committed
    mode = "mode text DEFAULT current_setting('synchronous_commit')"
    sql(rig.urls[0], f"ALTER TABLE raytx_receipts ADD {mode}")
    assert rig.call(lambda web: web.post("/accounts/0", json=TAKE)).committed
    assert sql(rig.urls[0], "SELECT count(*) FROM raytx_receipts WHERE mode = 'off'") == 0
