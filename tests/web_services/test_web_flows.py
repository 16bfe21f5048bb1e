"""Flows over web services, without faults."""

import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress

import flask
import httpx2
import psycopg
import pytest

from databases.banks import ONCE, sql, transfer
from polling import WAIT_S, until
from raytx import Abort, Refused, StepError
from raytx_web import after_commit
from web_services.web_banks import Site

TAKE = {"amount": -1}


def test_both_services_commit_or_neither(rig, ops):
    assert rig.run(transfer, 30).value == [130, 70]
    refused = rig.run(transfer, 71)
    assert refused.code == "NO_FUNDS"
    assert refused.message == "not enough"
    assert rig.balances() == [70, 130]
    assert rig.prepared() == [0, 0]
    assert ops.violations() == []
    with pytest.raises(psycopg.errors.InsufficientPrivilege):
        sql(rig.east.url, "SELECT * FROM accounts")


def test_reads_and_undone_or_refused_writes_may_precede_the_write(rig):
    async def hesitant(tx):
        before = await tx.step("east.read", 0)
        with suppress(StepError):
            await tx.step("east.add", (0, -500))
        with suppress(Abort):
            async with tx.attempt():
                await tx.gather(tx.step("east.add", (0, -7)), tx.step("west.add", (0, 7)))
                raise Abort("SECOND_THOUGHTS")
        await tx.step("cards.charge", "card")
        return before, await tx.step("east.add", (0, -1)), await tx.step("points.earn", 2)

    assert list(rig.run(hesitant).value) == [100, 99, 2]
    assert rig.balances() == [99, 100]
    assert rig.prepared() == [0, 0]
    assert rig.cards.calls == ["prepare card", "commit card"]


def test_a_handler_that_refuses_after_its_write_undoes_it(rig):
    assert rig.call(lambda web: web.post("/accounts/0", json=TAKE) and Refused("NO")).code == "NO"
    assert rig.balances() == [100, 100]
    assert rig.prepared() == [0, 0]


def test_no_request_follows_a_write(rig):
    async def curious(tx):
        await tx.step("east.add", (0, -1))
        await tx.step("east.read", 0)

    def stubborn(web):
        web.post("/accounts/0", json=TAKE)
        with suppress(Exception):
            web.get("/accounts/0?token=t0ps3cret")

    for outcome in (rig.run(curious), rig.call(stubborn)):
        assert outcome.code == "E_SERVICE_DEFINITION"
        assert "a later request (GET /accounts/0) could not see its rows" in outcome.message
    assert rig.site.requests == ["POST /accounts/0"] * 2
    assert rig.balances() == [100, 100]


def test_a_flow_that_catches_the_refusal_of_a_later_request_runs_only_once(rig):
    async def tolerant(tx):
        entry = await tx.step("east.call", "enter")
        with suppress(StepError):
            await tx.step("east.read", int(entry))

    rig.app_options = {"allow": ["run.caught_mistake"]}
    rig.deadline_ms = 10_000
    rig.east.scripts["enter"] = lambda web: web.post("/entries", json={"account": 0}).json()[
        "entry"
    ]["id"]
    assert rig.run(tolerant).committed
    assert rig.site.requests == ["POST /entries"]


def test_requests_that_are_sent_together_can_use_earlier_responses(rig):
    def script(web):
        entry = web.earlier(0, "entry", "id")
        responses = web.send_all(
            [
                web.build_request("POST", "/entries", json={"account": 3}),
                web.build_request("POST", ["accounts", entry], json={"amount": entry}),
                web.build_request("GET", "/accounts/1"),
            ]
        )
        return responses[2].json()["balance"]

    assert rig.call(script).value == "101"
    assert rig.balances(1) == [101, 100]


def test_a_refusal_discards_the_requests_that_were_sent_with_it(rig):
    def script(web):
        amounts = (-60, -60, 5)
        web.send_all(web.build_request("POST", "/accounts/0", json={"amount": n}) for n in amounts)

    assert rig.call(script).code == "NO_FUNDS"
    assert len(rig.site.requests) == 2
    assert rig.balances() == [100, 100]


def test_the_status_decides_between_a_refusal_and_a_retry(rig):
    async def ask(tx):
        try:
            await tx.step("east.call", "script", prepare_retry=ONCE)
        except StepError as error:
            return error.code, error.message

    rig.east.refusals = {409: "NO_FUNDS", 403: "BLOCKED"}
    refusals = {400: "HTTP_400", 404: "HTTP_404", 409: "NO_FUNDS", 403: "BLOCKED"}
    for status in (*refusals, 302, 401, 408, 425, 429, 500, 503):
        rig.east.scripts["script"] = lambda web, n=status: web.post(f"/status/{n}?key=t0ps3cret")
        outcome = rig.run(ask)
        code, message = outcome.value if outcome.committed else (outcome.code, outcome.message)
        assert code == refusals.get(status, "E_SERVICE_UNAVAILABLE")
        assert ("as asked" if status in refusals else f"/status/{status} answered") in message
        assert "t0ps3cret" not in message
    assert rig.balances() == [100, 100]
    assert rig.prepared() == [0, 0]


def test_a_handler_can_catch_a_status_and_write_something_else(rig):
    def script(web):
        with suppress(httpx2.HTTPStatusError):
            web.post("/status/503")
        web.post("/accounts/0", json=TAKE)

    assert rig.call(script).committed
    assert rig.balances() == [99, 100]


def test_a_step_sees_no_credentials_of_an_earlier_one(rig):
    def log_in(web):
        web.headers["X-Key"] = "k"
        web.auth = ("ann", "p")
        web.cookies["session"] = "s"
        web.send_all([web.build_request("GET", "/accounts/0")])

    rig.east.connections_max = 1
    assert rig.call(log_in).committed
    assert rig.call(lambda web: web.get("/accounts/0")).committed
    credentials = {"X-Key", "Authorization", "Cookie"}
    assert [credentials & set(headers) for _, headers in rig.site.seen] == [credentials, set()]


def test_a_handler_cannot_hide_a_conflict(rig):
    def careless(web):
        with suppress(Exception):
            return web.post("/accounts/0", json=TAKE).json()["balance"]

    rig.east.lock_timeout_ms = 30
    rig.east.refusals = {Exception: "ANYTHING"}
    with psycopg.connect(rig.urls[0]) as other, ThreadPoolExecutor() as pool:
        other.execute("UPDATE accounts SET balance = 50 WHERE id = 0")
        outcome = pool.submit(rig.call, careless)
        until(lambda: len(set(rig.site.names)) > 1)
        other.commit()
    assert outcome.result().value == "49"
    assert rig.balances() == [49, 100]


def test_a_deadlock_across_services_needs_no_lock_timeout(rig):
    async def opposed(tx, direction):
        first, second = ("east", "west")[::direction]
        await tx.step(f"{first}.add", (0, 1))
        await tx.step("cards.charge", "card")
        await tx.step(f"{second}.add", (0, -1))

    def meet(deliver):
        answer = deliver()
        both.wait(WAIT_S)
        return answer

    both = threading.Barrier(2)
    for service, site in zip((rig.east, rig.west), rig.sites, strict=True):
        service.lock_timeout_ms = 200_000
        service.statement_timeout_ms = 300_000
        site.faults.append(meet)
    handles = [rig.submit(opposed, direction) for direction in (1, -1)]
    assert all(handle.applied().answer(WAIT_S).committed for handle in handles)
    assert rig.balances() == [100, 100]


def test_a_commit_needs_no_worker_of_the_service(rig):
    async def holder(tx):
        await tx.step("east.add", (0, -10))
        await tx.step("west.call", "wait")

    waiting = "SELECT count(*) FROM pg_stat_activity WHERE wait_event_type = 'Lock'"
    may_end = threading.Event()
    site = rig.enter_context(Site(rig.urls[0], workers=2))
    rig.east.base_url = site.url
    rig.west.scripts["wait"] = lambda _: may_end.wait(WAIT_S)
    handle = rig.submit(holder)
    until(rig.prepared, [1, 0])
    with httpx2.Client(trust_env=False, timeout=WAIT_S) as http, ThreadPoolExecutor() as pool:
        posts = [pool.submit(http.post, f"{site.url}/accounts/0", json=TAKE) for _ in range(2)]
        until(lambda: sql(rig.urls[0], waiting), 2)
        may_end.set()
        assert handle.applied().answer(WAIT_S).committed
    assert sorted(post.result().json()["balance"] for post in posts) == [88, 89]
    assert len(site.envelopes) == 1


def test_the_timeline_shows_requests_without_credentials(rig, ops):
    def script(web):
        web.headers["Authorization"] = "Bearer t0ps3cret"
        with suppress(httpx2.HTTPStatusError):
            web.get("/nowhere", params={"signature": "t0ps3cret"})
        web.post("/accounts/0", json=TAKE)

    transaction = rig.call(script).transaction
    events = ops.command("show", transaction)["events"]
    expected = ["GET /nowhere: 404 (rolled back)", "POST /accounts/0: 200 (prepared)"]
    assert [event["what"] for event in events if event["source"] == "east"] == expected
    assert expected[1] in ops.console(f"/transactions/{transaction}")
    assert not any("t0ps3cret" in path.read_text() for path in rig.data.glob("logs/*.jsonl"))


@pytest.mark.parametrize("target", ["/accounts/0", "/nowhere"])
def test_following_a_redirect_cannot_hide_a_discarded_write(rig, target):
    @rig.site.plain.after_request
    def redirect(response):
        if response.status_code == 303:
            response.location = target
        return response

    outcome = rig.call(
        lambda web: web.post("/status/303", follow_redirects=True), prepare_retry=ONCE
    )
    assert outcome.committed is False
    assert rig.balances() == [100, 100]
    assert f"POST /status/303 answered 303 See Other to {target}" in outcome.message


def test_a_redirect_that_keeps_the_method_can_be_followed(rig):
    @rig.site.plain.route("/old", methods=["GET", "POST"])
    def moved():
        return "", 308, {"location": "/accounts/0"}

    def script(web):
        web.follow_redirects = True
        return web.get("/old").json()["balance"], web.post("/old", json=TAKE).json()["balance"]

    assert rig.call(script).value == "(100, 99)"
    assert rig.balances() == [99, 100]


def test_flows_whose_authentication_writes_a_row_can_read_and_then_write(rig):
    @rig.site.plain.before_request
    def authenticate():
        with rig.site.engine.begin() as db:
            db.exec_driver_sql("UPDATE accounts SET balance = balance + 1 WHERE id = 1")

    async def careful(tx):
        await tx.step("east.read", 0)
        await tx.step("east.add", (0, -1))

    rig.app_options = {"allow": ["east.write_in_get"]}
    handles = [rig.submit(careful) for _ in range(3)]
    assert all(handle.applied().answer(WAIT_S).committed for handle in handles)
    assert rig.balances() == [97, 100]
    assert rig.balances(1) == [103, 100]
    assert rig.prepared() == [0, 0]


@pytest.mark.parametrize("second", [-2, None])
def test_the_callback_of_an_undone_write_does_not_run_with_its_successor(rig, second):
    @rig.site.plain.before_request
    def register():
        amount = flask.request.json["amount"]
        after_commit(lambda: calls.append(amount))

    async def hesitant(tx):
        with suppress(Abort):
            async with tx.attempt():
                await tx.step("east.add", (0, -7))
                raise Abort("SECOND_THOUGHTS")
        if second:
            await tx.step("east.add", (0, second))

    calls = []
    # The callbacks learn nothing until the flow has ended.
    with rig.site.joined._participant._decisions._asking:
        assert rig.run(hesitant).committed
    rig.site.joined.close()
    assert calls == ([second] if second else [])
    assert len(set(rig.site.names)) == 1
