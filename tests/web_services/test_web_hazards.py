"""The hazards and the redirects of a web service, in whole flows."""

import json
from contextlib import suppress
from string import ascii_lowercase

import flask
import httpx2
import pytest

from hazard_modes import HazardMode, check_no_warning, check_refusal
from polling import until
from raytx import StepError
from raytx.actors.runtime.databases.web import open_transaction, setup_check
from raytx_web import after_commit, mailbox

HERE = "test_web_hazards.py, line"
modes = pytest.mark.parametrize("mode", HazardMode, ids=lambda mode: mode.name)


@pytest.fixture
def meets(rig, caplog, mode):
    """Run a handler twice. If the app allows the hazard, each flow adds `amount`."""

    def run(name, script, *words, amount, function=None):
        before = rig.balances()[0]
        rig.app_options = mode.options(name)
        for _ in range(2):
            outcome = rig.run(function) if function else rig.call(script)
            assert outcome.committed is (mode is not HazardMode.REFUSED), outcome
        if mode is HazardMode.REFUSED:
            assert outcome.code == "E_SERVICE_DEFINITION"
            check_refusal(name, outcome.message, *words)
        assert rig.balances()[0] - before == 2 * amount * outcome.committed
        until(rig.prepared, [0, 0])
        check_no_warning(name, caplog.messages)

    return run


@pytest.fixture
def forms(rig):
    @rig.site.plain.post("/form")
    def save():
        with rig.site.engine.begin() as db:
            db.exec_driver_sql("UPDATE accounts SET balance = balance + 1 WHERE id = 0")
        response = flask.redirect("/accounts/0", 303)
        response.set_cookie("session", "ann")
        return response

    rig.site.plain.post("/private", endpoint="private")(lambda: flask.redirect("/login"))


def add(web, **options):
    return web.post("/accounts/0", json={"amount": 1}, **options)


def credit(rig):
    with rig.site.engine.begin() as db:
        db.exec_driver_sql("UPDATE accounts SET balance = balance + 1 WHERE id = 0")


def without_knows(deliver):
    """Answer as a middleware that implements none of the protocol's optional parts."""
    status, headers, body = deliver()
    return status, headers, json.dumps(json.loads(body) | {"knows": []}).encode()


@modes
def test_an_idempotency_key(meets):
    def script(web):
        return add(web, headers={"X-Idempotency-Key": "k"})

    meets("east.idempotency_key", script, HERE, "send no key", amount=1)


@modes
@pytest.mark.usefixtures("forms")
def test_a_caught_redirect(meets):
    def script(web):
        with suppress(httpx2.HTTPStatusError):
            web.post("/form")

    meets("east.caught_redirect", script, HERE, "redirects_mean_success", amount=0)


@modes
@pytest.mark.parametrize("status", [300, 301, 304, 307, 308])
def test_any_other_caught_redirect(rig, meets, status):
    def script(web):
        with suppress(httpx2.HTTPStatusError):
            web.post("/moved")

    rig.site.plain.post("/moved")(lambda: credit(rig) or flask.redirect("/thanks", status))
    rig.east.redirects_mean_success = True
    meets("east.caught_redirect", script, HERE, f"({status})", amount=0)


@modes
def test_a_write_in_a_get(rig, meets):
    rig.site.plain.get("/visit")(lambda: credit(rig) or "done")
    meets("east.write_in_get", lambda web: web.get("/visit"), HERE, "GET /visit", amount=0)


@modes
def test_a_middleware_that_only_warns_of_a_write_in_a_get(rig, mode):
    def as_before(deliver):
        status, headers, body = deliver()
        answer = json.loads(body)
        answer["knows"].remove("write_in_get")
        answer["warnings"] = ["GET /accounts/0 has written [write_in_get]"] * is_writing
        return status, headers, json.dumps(answer).encode()

    rig.site.faults += [as_before] * 2
    rig.app_options = mode.options("east.old_middleware")
    for is_writing in (False, True):
        outcome = rig.call(lambda web: web.get("/accounts/0"))
        is_refused = is_writing and mode is HazardMode.REFUSED
        assert outcome.committed is not is_refused
        assert ("cannot refuse write_in_get" in outcome.message) is is_refused


def test_a_participant_must_know_the_hazards_that_its_envelope_can_meet(rig):
    def knowing_three(deliver):
        status, headers, body = deliver()
        knows = ["dropped_write", "skipped_middleware", "stale_read"]
        return status, headers, json.dumps(json.loads(body) | {"knows": knows}).encode()

    rig.site.faults += [knowing_three] * 2
    assert rig.call(add).committed
    outcome = rig.call(lambda web: web.get("/accounts/0"))
    check_refusal("east.old_middleware", outcome.message, "write_in_get")


@pytest.mark.usefixtures("forms")
def test_a_redirect_that_has_written_nothing_may_be_caught(rig):
    def script(web):
        with suppress(httpx2.HTTPStatusError):
            web.post("/private")
        add(web)

    assert rig.call(script).committed


@pytest.mark.usefixtures("forms")
@pytest.mark.parametrize("is_first", [True, False])
@pytest.mark.parametrize("path", ["/private", "/form", "/contact"])
def test_a_caught_redirect_is_judged_by_its_own_writes_and_callbacks(rig, path, is_first):
    def script(web):
        if not is_first:
            add(web)
            web.post("/subscribe")
        with suppress(httpx2.HTTPStatusError):
            web.post(path)
        add(web)

    post = rig.site.plain.post
    post("/contact", endpoint="contact")(lambda: after_commit(list) or flask.redirect("/thanks"))
    post("/subscribe", endpoint="subscribe")(lambda: after_commit(list) or "done")
    rig.east.stays_open = True
    if path == "/private":
        assert rig.call(script).committed
    else:
        check_refusal("east.caught_redirect", rig.call(script).message)


@modes
def test_a_handler_that_writes_through_an_engine(rig, meets):
    def script(web):
        with suppress(Exception), rig.site.engine.begin() as db:
            db.exec_driver_sql("UPDATE accounts SET balance = balance + 1 WHERE id = 0")

    meets("east.outside_write", script, HERE, amount=1)


@modes
def test_an_old_middleware(rig, meets):
    rig.site.faults += [without_knows] * 2
    meets("east.old_middleware", add, "use the current raytx-web", amount=1)


@modes
def test_the_check_of_the_set_up_finds_an_old_middleware_beforehand(rig, mode):
    rig.site.faults += [without_knows] * 2
    name = "east.old_middleware"
    rules = mode.rules(name)
    mistakes = [str(one) for one in setup_check.mistakes_of(rig.east, rules)]
    assert len(mistakes) == (mode is HazardMode.REFUSED)
    for mistake in mistakes:
        check_refusal(name, mistake)
    check_no_warning(name, [str(one) for one in setup_check.warnings_of(rig.east, rules)])


def test_no_probe_asks_the_middleware_to_refuse_what_the_app_allows(rig):
    setup_check.warnings_of(rig.east, HazardMode.ALLOWED.rules("east.skipped_middleware"))
    assert setup_check.reach_problem(rig.east) == ""
    allows = ["skipped_middleware" in one.get("allows", []) for one in rig.site.envelopes]
    assert allows == [True, True]


@modes
def test_each_envelope_names_what_the_middleware_must_refuse(rig, mode):
    rig.app_options = mode.options("east.stale_read")
    assert rig.call(add).committed
    (envelope,) = rig.site.envelopes
    allowed = {"stale_read"} if mode is HazardMode.ALLOWED else set()
    always = {"dropped_write", "skipped_middleware", "stale_read"}
    on_request = {"write_in_get", "unused_database", "missed_work"}
    assert {*envelope["refuses"]} == (always | on_request) - allowed
    assert {*envelope.get("allows", [])} == allowed
    assert envelope["service"] == "east"


@modes
def test_a_flow_that_catches_a_mistake(meets):
    async def twice(tx):
        await tx.step("east.add", (0, 1))
        with suppress(StepError):
            await tx.step("east.add", (0, 1))

    meets("run.caught_mistake", None, "already written", amount=1, function=twice)


def test_a_fallback_cannot_hide_the_refusal_of_a_hazard(rig):
    async def fall_back(tx):
        with suppress(StepError):
            await tx.step("east.call", "keyed")

    rig.east.scripts["keyed"] = lambda web: add(web, headers={"Idempotency-Key": "k"})
    check_refusal("east.idempotency_key", rig.run(fall_back).message)


@pytest.mark.usefixtures("forms")
@pytest.mark.parametrize("way", ["alone", "together", "followed"])
def test_a_form_saves_if_redirects_mean_success(rig, way):
    def script(web):
        if way == "together":
            requests = [web.build_request("POST", "/form"), web.build_request("GET", "/accounts/0")]
            return web.send_all(requests)[1].json()["balance"] - before
        response = web.post("/form", follow_redirects=way == "followed")
        return response.json()["balance"] - before if response.history else response.status_code

    rig.east.redirects_mean_success = True
    rig.east.stays_open = way == "followed"
    before = rig.balances()[0]
    assert rig.call(script).value == ("303" if way == "alone" else "1")
    assert rig.balances()[0] == before + 1
    assert way == "alone" or rig.site.seen[-1][1]["Cookie"] == "session=ann"


@pytest.mark.usefixtures("forms")
def test_an_old_middleware_cannot_turn_a_redirect_into_a_lost_write(rig, monkeypatch):
    monkeypatch.setattr("raytx_web.envelope._AFTER_A_FORM", ())
    rig.east.redirects_mean_success = True
    rig.app_options = {"allow": ["east.old_middleware"]}
    rig.site.faults += [without_knows] * 2
    outcome = rig.call(lambda web: web.post("/form"))
    assert outcome.code == "E_SERVICE_DEFINITION"
    assert "use the current raytx-web" in outcome.message
    rules = HazardMode.ALLOWED.rules("east.old_middleware")
    assert "does not support" in setup_check.mistakes_of(rig.east, rules)[0].found


@modes
def test_a_write_without_the_database(rig, meets):
    def script(web):
        add(web)
        web.post("/files/a")

    rig.site.plain.post("/files/<name>")(lambda name: "stored")
    rig.east.stays_open = True
    meets("east.unused_database", script, "POST /files/a has used no database", amount=1)


def test_paths_with_ids_do_not_crowd_other_warnings_out(rig, caplog, monkeypatch):
    monkeypatch.setattr("raytx.actors.runtime.databases.web.envelope.ON_REQUEST", ())

    def script(web):
        for name in (*range(30), *ascii_lowercase):
            web.post(["files", name])
            add(web)
        web.post("/thumbnails")

    rig.site.plain.post("/files/<name>")(lambda name: "stored")
    rig.site.plain.post("/thumbnails", endpoint="thumbnails")(lambda: "stored")
    rig.east.stays_open = True
    assert rig.call(script).committed
    assert "/thumbnails has" in caplog.text
    assert "/files/0 has" in caplog.text
    assert "/files/1 has" not in caplog.text


def test_a_silent_stream_gets_heartbeats(rig, monkeypatch):
    def after(self, last, beat, own=mailbox.Mailbox.after):

        def counted_beat():
            beat()
            beats.append(1)

        return own(self, last, counted_beat)

    def script(web):
        add(web)
        until(lambda: len(beats) > 2)
        return add(web).json()["balance"] - before

    monkeypatch.setattr(open_transaction, "HEARTBEAT_MS", 20)
    monkeypatch.setattr(mailbox.Mailbox, "after", after)
    beats = []
    before = rig.balances()[0]
    rig.east.stays_open = True
    assert rig.call(script).value == "2"
    assert rig.site.requests == ["POST /accounts/0"] * 2


def test_a_read_in_a_call_of_its_own_can_miss_a_callback(rig, caplog):
    def recount():
        with rig.site.engine.begin() as db:
            db.exec_driver_sql("UPDATE accounts SET balance = balance WHERE id = 0")

    def script(web):
        add(web)
        web.post("/recount")
        web.get("/accounts/0")

    rig.site.plain.post("/recount")(lambda: after_commit(recount) or "")
    rig.east.stays_open = True
    assert rig.call(script).committed
    until(lambda: "[missed_work]" in caplog.text, True)
