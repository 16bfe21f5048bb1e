"""The host name, session, login and form checks that a request must pass to reach a page."""

from __future__ import annotations

import json
import time
from base64 import b64encode

import pytest

from raytx.console.security import BODY_BYTES_MAX, FIELDS_MAX, SESSION_S, Access, checked_name
from raytx.errors import DefiniteError
from raytx.storage.data_directory import DataDirectory
from raytx.web_safety.pages import HEADERS
from raytx.web_safety.token_file import AccessToken
from unit.console.site import ConsoleSite, form_token, transaction_id, usual_records, write_log
from unit.unreadable_files import unreadable

NEW_ACT = f"/acts/new?act=retry&id={transaction_id(2)}"


@pytest.fixture(scope="module")
def directory(tmp_path_factory):
    found = DataDirectory(tmp_path_factory.mktemp("console") / "data")
    write_log(found, usual_records())
    return found


@pytest.fixture
def site(directory):
    found = ConsoleSite(directory, Access())
    found.link.attach()
    found.link.answers["retry"] = []
    return found


@pytest.fixture
def guarded(directory, tmp_path):
    return ConsoleSite(directory, Access(token=AccessToken(tmp_path / "token"), any_address=True))


def act_form(browser, **changes):
    form = {
        "form_token": form_token(browser.get(NEW_ACT).text),
        "act": "retry",
        "id": transaction_id(2),
        "reason": "fixed",
    }
    return {name: value for name, value in (form | changes).items() if value is not None}


@pytest.mark.parametrize(
    "host",
    [
        "evil.example",
        "127.0.0.1.evil.example",
        "localhost.evil.example:8300",
        "192.0.2.7",
        "",
        "[::1",
        "a@localhost.evil",
    ],
)
def test_another_host_name_is_refused(site, host):
    answer = site.browser().get("/", headers={"host": host})
    assert answer.status_code == 421
    assert transaction_id(0) not in answer.text
    # Another site's page may be able to read this response, so it must not reveal the path.
    assert str(site.directory.path) not in answer.text
    assert "set-cookie" not in answer.headers


@pytest.mark.parametrize(
    "host", ["localhost", "LOCALHOST:8300", "127.0.0.1:1", "127.8.8.8", "[::1]:8300"]
)
def test_loopback_hosts_are_accepted(site, host):
    assert site.browser(host).get("/login").status_code == 200


def test_a_non_loopback_console_accepts_any_ip_address_and_the_given_host_names():
    access = Access(any_address=True, names=frozenset({"shop.example"}))
    assert access.is_host("192.0.2.7:8300")
    assert access.is_host("shop.example:8300")
    assert not access.is_host("evil.example")


@pytest.mark.parametrize(
    "path", ["/", "/static/console.css", "/login", "/nowhere", "/acts/results/7"]
)
def test_every_response_has_the_security_headers(site, path):
    headers = site.browser().get(path).headers
    assert {name: headers[name] for name in HEADERS} == HEADERS
    assert headers["content-security-policy"].startswith("default-src 'self';")
    assert ("set-cookie" in headers) is not path.startswith("/static")
    assert path.startswith("/static") or headers["cache-control"] == "no-store"


def test_the_cookie_cannot_be_read_by_scripts_nor_sent_by_other_sites(site, directory):
    set_cookie = site.browser().get("/").headers["set-cookie"].lower()
    assert {"path=/", "httponly", "samesite=strict"} <= set(set_cookie.split("; "))
    assert "secure" not in set_cookie
    over_tls = ConsoleSite(directory, Access(over_tls=True))
    set_cookie = over_tls.browser().get("/").headers["set-cookie"].lower()
    assert {"samesite=strict", "secure"} <= set(set_cookie.split("; "))


def test_a_link_from_another_site_does_not_end_a_session(site):
    answer = site.browser().get("/", headers={"sec-fetch-site": "cross-site"})
    assert "set-cookie" not in answer.headers
    assert 'http-equiv="refresh"' in answer.text
    assert transaction_id(0) not in answer.text


@pytest.mark.parametrize(
    ("method", "path"),
    [
        ("POST", "/"),
        ("PUT", "/acts"),
        ("DELETE", f"/transactions/{transaction_id(0)}"),
        ("POST", "/transactions"),
        ("GET", "/logout"),
        ("TRACE", "/"),
        ("OPTIONS", "/acts/new"),
    ],
)
def test_unsupported_methods_are_refused(site, method, path):
    assert site.browser().request(method, path).status_code in {403, 405, 415}


def test_an_action_with_its_form_token_is_run(site):
    browser = site.browser()
    answer = browser.post("/acts", data=act_form(browser))
    assert answer.status_code == 303
    assert answer.headers["location"] == "/acts/results/1"
    assert site.link.requested == [
        ("retry", {"transactions": [transaction_id(2)], "who": "console", "reason": "fixed"})
    ]


@pytest.mark.parametrize(
    ("form", "headers", "status"),
    [
        ({"form_token": None}, {}, 403),
        ({"form_token": "0" * 64}, {}, 403),
        ({"form_token": "é"}, {}, 403),
        ({}, {"origin": "https://evil.example"}, 403),
        ({}, {"origin": "null"}, 403),
        ({}, {"content-type": "text/plain"}, 415),
        ({}, {"content-type": "multipart/form-data; boundary=x"}, 415),
        ({}, {"content-type": "application/json"}, 415),
        ({"reason": "x" * BODY_BYTES_MAX}, {}, 413),
        ({"id": ["0" * 32] * (FIELDS_MAX + 1)}, {}, 400),
        ({"reason": b"%ff"}, {}, 400),
    ],
)
def test_a_forged_or_broken_form_does_nothing(site, form, headers, status):
    browser = site.browser()
    changed = act_form(browser, **form)
    if form.get("reason") == b"%ff":
        answer = browser.post(
            "/acts",
            content=b"form_token=" + changed["form_token"].encode() + b"&reason=%ff",
            headers={"content-type": "application/x-www-form-urlencoded"},
        )
    else:
        answer = browser.post("/acts", data=changed, headers=headers)
    assert answer.status_code == status
    assert site.link.requested == []


def test_a_form_token_of_another_session_is_refused(site):
    stolen = act_form(site.browser())
    assert site.browser().post("/acts", data=stolen).status_code == 403
    browser = site.browser()
    browser.get("/")
    assert browser.post("/acts", data=stolen).status_code == 403
    assert site.link.requested == []


def log_in(site, who="ann", token=None, back="/parked"):
    browser = site.browser()
    form = {
        "form_token": form_token(browser.get("/login").text),
        "who": who,
        "next": back,
        "token": site.access.token.text if token is None else token,
    }
    return browser, browser.post("/login", data=form)


@pytest.mark.parametrize(
    "path",
    [
        "/",
        "/transactions",
        f"/transactions/{transaction_id(0)}",
        "/parked",
        "/services",
        "/shards",
        "/acts",
        NEW_ACT,
        "/acts/results/1",
        "/nowhere",
    ],
)
def test_without_the_token_no_page_is_readable(guarded, path):
    answer = guarded.browser().get(path)
    assert answer.status_code == 303
    assert answer.headers["location"].startswith("/login?next=%2F")
    fragment = guarded.browser().get(path, headers={"x-fragment": "live"})
    assert fragment.status_code == 401
    for text in (answer.text, fragment.text, guarded.browser().get("/login").text):
        assert transaction_id(0) not in text
        assert str(guarded.directory.path) not in text


@pytest.mark.parametrize("host", ["localhost/static/", "localhost/login?", "localhost/login#"])
def test_a_host_header_cannot_make_a_page_public(guarded, host):
    answer = guarded.browser().get("/transactions", headers={"host": host})
    assert answer.status_code == 303


def test_without_the_token_no_action_is_run(guarded):
    browser = guarded.browser()
    token = form_token(browser.get("/login").text)
    answer = browser.post(
        "/acts",
        data={"form_token": token, "act": "retry", "id": transaction_id(2), "reason": "mine"},
    )
    assert answer.status_code == 401
    assert guarded.link.requested == []


def test_login_with_the_token_records_the_name_with_every_action(guarded):
    guarded.link.attach()
    guarded.link.answers["retry"] = []
    browser, answer = log_in(guarded)
    assert answer.status_code == 303
    assert answer.headers["location"] == "/parked"
    assert browser.get("/parked").status_code == 200
    browser.post("/acts", data=act_form(browser))
    assert guarded.link.requested[0][1]["who"] == "ann"
    cookie = browser.cookies[guarded.access.cookie]
    browser.post("/logout", data={"form_token": form_token(browser.get("/login").text)})
    assert browser.get("/parked").status_code == 303
    assert with_cookie(guarded, cookie) == 303


@pytest.mark.parametrize(
    ("who", "token", "status"),
    [
        ("ann", "wrong", 403),
        ("ann", "", 403),
        ("", None, 400),
        ("a" * 65, None, 400),
        ("a\nb", None, 400),
    ],
)
def test_a_wrong_login_is_refused(guarded, who, token, status):
    browser, answer = log_in(guarded, who, token)
    assert answer.status_code == status
    assert browser.get("/parked").status_code == 303


@pytest.mark.parametrize(
    "back",
    ["https://evil.example/", "//evil.example", "/\\evil.example", "javascript:alert(1)", "/login"],
)
def test_a_login_redirects_to_this_console_only(guarded, back):
    assert log_in(guarded, back=back)[1].headers["location"] == "/"


@pytest.mark.parametrize("failing", ["stat", "open"])
def test_a_login_outlasts_a_failed_read_of_the_token(guarded, failing):
    browser, _ = log_in(guarded)
    with unreadable(guarded.access.token.path, failing):
        refused = browser.get("/parked")
    assert browser.get("/parked").status_code == 200
    assert refused.status_code == 503
    assert str(guarded.directory.path) not in refused.text


def test_sessions_expire_even_while_they_are_in_use(guarded, monkeypatch):
    browser, _ = log_in(guarded)
    now_s = int(time.time())
    for later_s, status in ((SESSION_S // 2, 200), (SESSION_S - 60, 200), (SESSION_S + 60, 303)):
        monkeypatch.setattr(
            "itsdangerous.TimestampSigner.get_timestamp", lambda _, at_s=now_s + later_s: at_s
        )
        assert browser.get("/parked").status_code == status


def test_a_tampered_cookie_or_a_cookie_from_another_process_is_invalid(
    guarded, directory, tmp_path
):
    browser, _ = log_in(guarded)
    cookie = browser.cookies[guarded.access.cookie]
    restarted = ConsoleSite(directory, Access(token=AccessToken(tmp_path / "token")))
    assert with_cookie(restarted, cookie) == 303
    assert with_cookie(guarded, cookie) == 200
    payload, _, signature = cookie.partition(".")
    forged = b64encode(json.dumps({"id": "x", "user": "bob"}).encode()).decode()
    for text in ("", ".", "x", cookie[:-1], f"{forged}.{signature}", payload, cookie.swapcase()):
        assert with_cookie(guarded, text) == 303


def with_cookie(site, cookie):
    headers = {"cookie": f"{site.access.cookie}={cookie}"}
    return site.browser().get("/parked", headers=headers).status_code


def test_the_token_is_private_and_reused(tmp_path):
    path = tmp_path / "token"
    first = AccessToken(path)
    assert path.stat().st_mode & 0o777 == 0o600
    again = AccessToken(path)
    assert again.matches(f" {first.text}\n")
    assert not again.matches(first.text[:-1])
    assert not again.matches("")
    old = first.text
    renewed = AccessToken(path, renew=True)
    assert not renewed.matches(old)
    assert not first.matches(old)
    assert first.matches(renewed.text)


@pytest.mark.parametrize(
    "damage",
    [
        lambda path: path.chmod(0o640),
        lambda path: path.write_text("short"),
        lambda path: path.write_bytes(b"\xff" * 50),
    ],
)
def test_a_damaged_token_file_is_refused(tmp_path, damage):
    path = tmp_path / "token"
    AccessToken(path)
    damage(path)
    with pytest.raises(DefiniteError, match=r"token"):
        AccessToken(path)


def test_user_names_are_validated():
    assert checked_name("  Ann Özil ") == "Ann Özil"
    with pytest.raises(DefiniteError, match="name: "):
        checked_name("\x1b[31m")
