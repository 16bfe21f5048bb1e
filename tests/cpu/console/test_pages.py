from __future__ import annotations

import html
import re
import time

import pytest

from raytx.console.security import Access
from raytx.definitions.settings import LogLevel
from raytx.errors import DefiniteError, IndefiniteError
from raytx.storage.data_directory import DataDirectory
from raytx.telemetry.event_log import configure_logging, log_event
from raytx.telemetry.metrics import MetricsSnapshot
from raytx.wire.messages import ActKind
from raytx.wire.records import Act, Decided, Decision, Parked
from unit.console.page_text import read
from unit.console.site import (
    BEGAN_MS,
    HOSTILE,
    ConsoleSite,
    begun,
    shard_status,
    status_of,
    transaction_id,
    usual_records,
    write_log,
)


@pytest.fixture(scope="module")
def directory(tmp_path_factory):
    found = DataDirectory(tmp_path_factory.mktemp("console") / "data")
    write_log(found, usual_records())
    return found


@pytest.fixture
def site(directory):
    return ConsoleSite(directory, Access())


PAGES = [
    "/",
    "/transactions",
    f"/transactions/{transaction_id(2)}",
    "/parked",
    "/services",
    "/shards",
    "/acts",
    "/login",
    f"/acts/new?act=retry&id={transaction_id(2)}",
    f"/acts/new?act=resolve&id={transaction_id(2)}&step=receive",
    "/acts/new?act=pause&flow=place_order",
    "/acts/new?act=cancel&state=open&matching=yes",
]


@pytest.mark.parametrize("path", PAGES)
def test_every_page_renders_with_the_deployment_down_and_up(site, path):
    browser = site.browser()
    for _ in range(2):
        answer = browser.get(path)
        assert answer.status_code == 200, answer.text
        assert answer.text.rstrip().endswith("</html>")
        site.link.attach(
            status_of("log", "log"),
            status_of("service-payment"),
            status_of("shard-0", "orchestrator"),
        )


@pytest.mark.parametrize(
    "path", [*PAGES, f"/transactions/{transaction_id(0)}", f"/transactions/{transaction_id(3)}"]
)
def test_user_text_is_escaped_and_redacted(site, path):
    text = site.browser().get(path).text
    assert "<script>alert" not in text
    assert "<img" not in text
    # A key is shown as it was written.
    assert "tok_" not in text.replace("tok_key_", "")
    assert "secret1" not in text
    assert 'style="' not in text
    assert " onclick" not in text


def test_hostile_text_is_shown_escaped(site):
    assert "&lt;script&gt;alert(" in site.browser().get(f"/transactions/{transaction_id(0)}").text
    assert "[redacted]" in site.browser().get("/parked").text


def rows(answer):
    assert answer.status_code == 200, answer.text
    return re.findall(
        r'<th scope="row"><a class="id" href="/transactions/([0-9a-f]{32})">', answer.text
    )


@pytest.mark.parametrize(
    ("query", "expected"),
    [
        ("", [3, 2, 1, 0]),
        ("state=aborted", [0]),
        ("state=OPEN", [3, 2]),
        ("parked=yes", [2]),
        ("parked=no", [3, 1, 0]),
        ("flow=open_books", [3, 2, 1, 0]),
        ("code=OUT_OF_STOCK", [0]),
        ("code=E_VIOLATION", [2]),
        ("service=inventory", [0]),
        ("key=order-1", [1]),
        ("key=tok_key_2", [2]),
        ("since=2025-11-22T18:42:00", [3, 2]),
        ("until=2025-11-22T18:40:59", [0]),
        (f"after={transaction_id(2)}", [1, 0]),
        ("limit=1", [3]),
        ("state=open&parked=no&key=&code=", [3]),
    ],
)
def test_filters_select_the_matching_transactions(site, query, expected):
    assert rows(site.browser().get(f"/transactions?{query}")) == [
        transaction_id(number) for number in expected
    ]


@pytest.mark.parametrize(
    ("query", "field"),
    [
        ("state=lost", "state"),
        ("parked=maybe", "parked"),
        ("limit=0", "limit"),
        ("limit=201", "limit"),
        ("limit=-1", "limit"),
        ("limit=1e2", "limit"),
        ("after=x", "after"),
        ("since=tomorrow", "from"),
        ("until=1y", "to"),
        (f"key={'x' * 300}", "key"),
        ("flow=other", "flow"),
        ("service=payments", "service"),
        ("since=01/02/2026", "from"),
    ],
)
def test_an_invalid_filter_is_named_in_the_error(site, query, field):
    answer = site.browser().get(f"/transactions?{query}")
    assert answer.status_code == 400
    assert f"error</span> <span>{field}" in answer.text
    assert "E_INVALID_INPUT" in answer.text


def test_the_next_page_starts_after_the_last_id_and_keeps_the_filter(site):
    browser = site.browser()
    path = "/transactions?limit=1&flow=open_books"
    found = []
    while path:
        answer = browser.get(path)
        found += rows(answer)
        following = re.search(r'rel="next" href="([^"]+)"', answer.text)
        path = html.unescape(following[1]) if following else ""
    assert found == [transaction_id(number) for number in (3, 2, 1, 0)]


def timeless(text):
    return re.sub(r"just now|\d+ (s|min|h|d) ago|\d+[a-z]+\d*[a-z]*", "", text)


@pytest.mark.parametrize(
    "path",
    ["/", "/transactions", f"/transactions/{transaction_id(2)}", "/parked", "/services", "/shards"],
)
def test_a_fragment_is_a_part_of_its_page(site, path):
    site.link.attach(
        status_of("log", "log"), status_of("shard-0", "orchestrator", state="recovering")
    )
    browser = site.browser()
    title, _, rest = browser.get(path, headers={"x-fragment": "live"}).text.partition("\n")
    state, end, fragment = timeless(rest.strip()).partition("</span>")
    page = timeless(browser.get(path).text)
    assert state.startswith('<span class="connection connection-attached"')
    assert timeless(title) in page
    assert state + end in page
    assert len(fragment.strip()) > 100
    assert fragment.strip() in page


def test_a_fragment_contains_only_the_part_of_the_page_that_changes(site):
    fragment = site.browser().get("/transactions", headers={"x-fragment": "live"})
    assert rows(fragment) == [transaction_id(number) for number in (3, 2, 1, 0)]
    assert "<html" not in fragment.text
    assert "<form" not in fragment.text


def test_a_transaction_page_shows_its_timeline(site):
    text = site.browser().get(f"/transactions/{transaction_id(2)}").text
    assert text.count('class="lane"') == 1 + len(re.findall(r'id="step-\d', text))
    assert 'class="bar bar-decide"' in text
    assert "data-live" in text
    assert "data-live" not in site.browser().get(f"/transactions/{transaction_id(1)}").text


def offered(site, path):
    text = html.unescape(site.browser().get(path).text)
    links = re.findall(r'"/acts/new\?act=(\w+)', text)
    return {*links, *re.findall(r'name="act" value="(\w+)"', text)}


@pytest.mark.parametrize(
    ("path", "actions"),
    [
        (f"/transactions/{transaction_id(0)}", {"redrive"}),
        (f"/transactions/{transaction_id(1)}", set()),
        (f"/transactions/{transaction_id(2)}", {"retry", "resolve"}),
        (f"/transactions/{transaction_id(3)}", {"retry", "cancel"}),
        ("/transactions", set()),
        ("/transactions?flow=open_books", {"retry", "cancel", "redrive"}),
        ("/transactions?state=open", {"retry", "cancel"}),
        ("/transactions?state=aborting", {"retry"}),
        ("/transactions?state=aborted", {"redrive"}),
        ("/transactions?key=order-1", set()),
        ("/transactions?parked=yes", {"retry"}),
        ("/parked", {"retry", "resolve"}),
        ("/services", {"pause"}),
        (f"/acts/new?act=cancel&id={transaction_id(3)}", {"cancel"}),
        (f"/acts/new?act=cancel&id={transaction_id(2)}", set()),
        (f"/acts/new?act=retry&id={transaction_id(0)}", set()),
        (f"/acts/new?act=resolve&id={transaction_id(2)}&step=other", set()),
    ],
)
def test_an_action_is_offered_only_where_it_can_work(site, path, actions):
    assert offered(site, path) == set()
    site.link.attach()
    assert offered(site, path) == actions


def test_a_bulk_action_applies_only_to_eligible_transactions(site):
    site.link.attach()
    chosen = "&".join(f"id={transaction_id(number)}" for number in (0, 2, 3))
    text = site.browser().get(f"/acts/new?act=cancel&{chosen}").text
    assert "2 of 3 will stay as they are" in text
    assert re.findall(r'name="id" value="(\w+)"', text) == [transaction_id(3)]


@pytest.mark.parametrize(
    "text",
    [
        transaction_id(1),
        transaction_id(1).upper(),
        f" {transaction_id(1)} ",
        "order-1",
        "tok_key_1",
    ],
)
def test_search_opens_the_transaction_with_an_id_or_key(site, text):
    answer = site.browser().get("/search", params={"text": text})
    assert answer.status_code == 303
    assert answer.headers["location"] == f"/transactions/{transaction_id(1)}"


def test_search_lists_several_matches_and_explains_an_empty_result(site):
    answer = site.browser().get("/search", params={"text": transaction_id(0)[:6]})
    assert rows(answer) == [transaction_id(number) for number in (3, 2, 1, 0)]
    for text in ("nobody", f"{HOSTILE}!", "x" * 5_000, "\x00"):
        answer = site.browser().get("/search", params={"text": text})
        assert answer.status_code == 404
        assert "No transaction has the id or key" in answer.text
        assert "<script>alert" not in answer.text
    assert site.browser().get("/search?text=").headers["location"] == "/transactions"


@pytest.mark.parametrize("path", PAGES)
def test_every_page_has_a_search_box(site, path):
    assert 'action="/search"' in site.browser().get(path).text


def test_times_are_shown_in_the_browsers_time_zone(site):
    browser = site.browser()
    page = f"/transactions/{transaction_id(0)}"
    assert "2025-11-22 18:40:00 UTC" in browser.get(page).text
    browser.cookies["raytx_zone"] = "Asia/Kolkata"
    text = browser.get(page).text
    assert "2025-11-23 00:10:00 IST" in text
    assert "Time zone: Asia/Kolkata (IST)" in text
    for unknown in ("Mars/Olympus", "../../etc/passwd", "Europe", "x" * 500):
        browser.cookies["raytx_zone"] = unknown
        assert "2025-11-22 18:40:00 UTC" in browser.get(page).text


def test_entered_times_keep_their_zone_in_the_url(site):
    browser = site.browser()
    browser.cookies["raytx_zone"] = "Asia/Kolkata"
    assert 'name="zone" value="Asia/Kolkata"' in browser.get("/transactions").text
    query = "/transactions?since=2025-11-23+00:12&until=2025-11-23&zone=Asia/Kolkata"
    for reader in (browser, site.browser()):
        answer = reader.get(query)
        assert rows(answer) == [transaction_id(3), transaction_id(2)]
        assert 'name="zone" value="Asia/Kolkata"' in answer.text
    assert 'name="zone" value="UTC"' in browser.get("/transactions?since=2025-11-22").text


def test_the_overview_has_recent_failures_and_every_saga(site):
    site.link.attach(shard_status(1_000, 30, saga="open_books"), at_ms=1_000)
    site.link.attach(shard_status(2_000, 50, saga="open_books"), at_ms=2_000)
    text = re.sub(r"<[^>]+>|\s+", " ", site.browser().get("/").text)
    text = " ".join(text.split())
    failures, _, sagas = text.partition("Flows totals and percentiles")
    assert "OUT_OF_STOCK inventory, step receive" in failures
    assert "E_TIMEOUT" in failures
    assert "open_books 20 50 2 (3.8 %)" in sagas
    assert "OUT_OF_STOCK" in sagas
    assert "place_order" in sagas


def test_a_failed_handler_is_shown_with_its_traceback(tmp_path):
    directory = DataDirectory(tmp_path / "data")
    write_log(directory, usual_records())
    error = "ValueError: <b>"
    configure_logging("inventory", directory.path, LogLevel.INFO, stderr=False)
    try:
        for number, attempt in ((3, 1), (3, 2), (1, 1)):
            log_event(
                "handler_failed",
                level="ERROR",
                transaction=transaction_id(number),
                step="receive",
                attempt=attempt,
                traceback=f'  File "stock.py", line {attempt}{number}\n    raise\n{error}\nnote',
            )
    finally:
        configure_logging("inventory", None, LogLevel.OFF, stderr=False)
    browser = ConsoleSite(directory, Access()).browser()
    text = browser.get(f"/transactions/{transaction_id(3)}").text
    assert "<strong>ValueError: &lt;b&gt;</strong> <small>attempt 2, " in text
    assert re.findall(r"stock.py&#34;, line (\d+)", text) == ["23"]
    # This transaction has committed, so its page shows no traceback.
    assert "stock.py" not in browser.get(f"/transactions/{transaction_id(1)}").text


@pytest.mark.parametrize("payment", ["serving", "unreachable"])
def test_the_headline_does_not_blame_refusals_during_an_outage(tmp_path, payment):
    directory = DataDirectory(tmp_path / "data")
    write_log(directory, [])
    site = ConsoleSite(directory, Access())
    now_ms = time.time_ns() // 1_000_000
    refusals = {"place_order": [[now_ms, "OUT_OF_STOCK", transaction_id(0)]] * 10}
    site.link.attach(
        status_of("log", "log"),
        status_of("service-payment", state=payment),
        status_of("shard-0", "orchestrator", recent_decisions=refusals),
        at_ms=now_ms,
    )
    headline = re.search(r"<h1.*</h1>", read(site, "/"))[0]
    assert ("OUT_OF_STOCK" in headline) == (payment == "serving")


def test_a_page_says_why_it_offers_no_redrive_during_the_rollback(site):
    site.link.attach()
    reason = "only once the rollback has finished"
    assert reason in read(site, f"/transactions/{transaction_id(2)}")
    assert reason not in read(site, f"/transactions/{transaction_id(0)}")


def test_a_traceback_names_no_attempt_if_that_is_unknown(tmp_path):
    directory = DataDirectory(tmp_path / "data")
    write_log(directory, usual_records())
    configure_logging("inventory", directory.path, LogLevel.INFO, stderr=False)
    try:
        where = {"transaction": transaction_id(2), "step": "receive"}
        log_event("handler_failed", level="ERROR", **where, attempt=0, traceback="  f()\nOSError")
    finally:
        configure_logging("inventory", None, LogLevel.OFF, stderr=False)
    text = read(ConsoleSite(directory, Access()), f"/transactions/{transaction_id(2)}")
    assert "<strong>OSError</strong>" in text
    assert "attempt 0" not in text


@pytest.mark.parametrize(
    ("path", "status", "expected"),
    [
        ("/transactions/nonsense", 404, "E_UNKNOWN"),
        (f"/transactions/{'0' * 32}", 404, "E_UNKNOWN"),
        ("/nowhere", 404, "There is no such page."),
        ("/static/../site.py", 404, ""),
        ("/static/nothing.css", 404, "no such page"),
        ("/acts/new", 400, "act: "),
        ("/acts/new?act=explode", 400, "act: "),
        ("/acts/new?act=retry", 400, "no transaction"),
        ("/acts/new?act=retry&id=x", 400, "id: "),
        ("/acts/new?act=pause", 400, "flow or a service"),
        (f"/acts/new?act=resolve&id={transaction_id(2)}", 400, "step"),
        ("/acts/new?act=retry&matching=yes&state=x", 400, "state"),
        ("/acts/new?act=cancel&matching=yes", 400, "choose a filter"),
        ("/acts/new?act=cancel&matching=yes&state=open&key=", 400, "key: enter a value"),
        ("/acts/new?act=cancel&matching=yes&state=open&flow=%20", 400, "flow: enter a value"),
        ("/acts/new?act=cancel&matching=yes&label=customer%3D", 400, "must not be empty"),
        ("/transactions?until=6M", 400, "nor an age"),
        ("/transactions?since=2026-12-18%2B01:00", 400, "neither a time"),
        (f"/acts/new?act=pause&flow={'x' * 200}", 400, "flow: "),
        ("/acts/results/1", 404, "has expired"),
        ("/acts/results/x", 404, "has expired"),
    ],
)
def test_errors_have_a_page_with_the_reason(site, path, status, expected):
    answer = site.browser().get(path)
    assert answer.status_code == status
    assert expected in answer.text
    assert "</html>" in answer.text


def test_lists_work_without_the_app(directory):
    site = ConsoleSite(directory, Access(), app="no.such.module:app")
    assert rows(site.browser().get("/transactions?flow=open_books"))
    assert site.browser().get("/services").status_code == 200
    answer = site.browser().get(f"/transactions/{transaction_id(0)}")
    assert answer.status_code == 400
    assert "no.such.module:app" in answer.text


def test_a_missing_log_and_an_internal_error_each_have_an_error_page(site, tmp_path):
    answer = ConsoleSite(DataDirectory(tmp_path), Access()).browser().get("/transactions")
    assert answer.status_code == 503
    assert "E_UNREACHABLE" in answer.text
    site.link.latest = lambda: 1 / 0
    answer = site.browser(raises=False).get("/services")
    assert answer.status_code == 500
    assert "a bug in the console" in answer.text


def send(site, path, reason="fixed", **changes):
    browser = site.browser()
    page = browser.get(path).text
    form = (
        dict(re.findall(r'<input type="hidden" name="(\w+)" value="([^"]*)">', page))
        | {"reason": reason}
        | changes
    )
    form["id"] = re.findall(r'name="id" value="([^"]*)"', page)
    return browser, browser.post("/acts", data=form)


def acted(number, done="done", **more):
    return {
        "transaction": transaction_id(number),
        "saga": "s",
        "state": "preparing",
        "done": done,
        "code": "",
        "message": "",
        **more,
    }


def test_a_bulk_action_applies_only_to_the_transactions_that_were_shown(site):
    site.link.attach()
    site.link.answers["retry"] = [acted(3), acted(2, "refused", code="E_TOO_LATE", message="<b>")]
    browser, answer = send(site, "/acts/new?act=retry&matching=yes&flow=open_books")
    assert site.link.requested == [
        (
            "retry",
            {
                "transactions": [transaction_id(3), transaction_id(2)],
                "who": "console",
                "reason": "fixed",
            },
        )
    ]
    # Reloading the page does not repeat the action.
    for _ in range(2):
        result = browser.get(answer.headers["location"])
        assert result.status_code == 200
        assert "1 of 2" in result.text
        assert "&lt;b&gt;" in result.text
    assert len(site.link.requested) == 1


@pytest.mark.parametrize(
    ("path", "action", "arguments"),
    [
        (
            f"/acts/new?act=cancel&id={transaction_id(3)}",
            "cancel",
            {"transactions": [transaction_id(3)]},
        ),
        (
            f"/acts/new?act=resolve&id={transaction_id(2)}&step=receive",
            "resolve",
            {"transaction": transaction_id(2), "step": "receive", "attempt": 0},
        ),
        ("/acts/new?act=pause&service=payment", "pause", {"flow": None, "service": "payment"}),
        (
            "/acts/new?act=resume&flow=place_order",
            "resume",
            {"flow": "place_order", "service": None},
        ),
    ],
)
def test_every_action_is_forwarded_to_the_operator_api(site, path, action, arguments):
    site.link.attach()
    site.link.answers |= {"resolve": acted(2), "cancel": [acted(3)], "pause": True, "resume": False}
    browser, answer = send(site, path, "  by\n hand ")
    assert site.link.requested == [(action, arguments | {"who": "console", "reason": "by hand"})]
    assert browser.get(answer.headers["location"]).status_code == 200


@pytest.mark.parametrize("decision", [Decision.ABORT, Decision.COMMIT])
def test_marking_a_step_as_done_means_undoing_it_only_after_an_abort(tmp_path, decision):
    directory = DataDirectory(tmp_path / "data")
    transaction = transaction_id(0)
    parked = Parked(transaction, "receive", "E_SERVICE_ERROR", "down", BEGAN_MS + 9)
    write_log(directory, [begun(0), Decided(transaction, decision, BEGAN_MS + 5), parked])
    site = ConsoleSite(directory, Access())
    text = read(site, f"/acts/new?act=resolve&id={transaction}&step=receive")
    assert ("you have undone the step" in text) == (decision is Decision.ABORT)
    assert ("you completed this step" in text) == (decision is Decision.COMMIT)


@pytest.mark.parametrize("reason", ["", " \n", "x" * 501, "\x1b[2J", "\u202egnp.exe"])
def test_an_action_without_a_reason_is_refused(site, reason):
    site.link.attach()
    _, answer = send(site, f"/acts/new?act=cancel&id={transaction_id(3)}", reason)
    assert answer.status_code == 400
    assert "Enter a reason" in answer.text
    assert site.link.requested == []


@pytest.mark.parametrize(
    ("error", "expected"),
    [
        (DefiniteError("E_UNREACHABLE", "nothing was done: down"), "Nothing was done."),
        (IndefiniteError("E_PENDING", "too slow"), "It may have been done"),
    ],
)
def test_a_failed_action_says_whether_it_may_have_been_done(site, error, expected):
    site.link.attach()
    site.link.answers["cancel"] = error
    _, answer = send(site, f"/acts/new?act=cancel&id={transaction_id(3)}")
    assert answer.status_code == 409
    assert ">fixed</textarea>" in answer.text
    assert expected in answer.text


def test_actions_and_pauses_are_listed(tmp_path):
    directory = DataDirectory(tmp_path / "data")
    paused = Act(
        transaction="",
        kind=ActKind.PAUSE,
        who="ann",
        reason=f"token=secret1 {HOSTILE}",
        at_ms=BEGAN_MS,
        step="",
        flow="open_books",
    )
    write_log(directory, usual_records(), paused)
    text = ConsoleSite(directory, Access()).browser().get("/acts").text
    assert "Flow open_books" in text
    assert "secret1" not in text
    assert "<script>alert" not in text
    assert re.search(r'data-label="Operator">ann</td><td data-label="Action">pause</td>', text)


def test_a_pin_is_shown_with_its_saga_and_among_the_actions(tmp_path):
    directory = DataDirectory(tmp_path / "data")
    pin = Act(
        transaction="",
        kind=ActKind.PIN,
        who="ann",
        reason=HOSTILE,
        at_ms=BEGAN_MS,
        flow="open_books",
        version=1,
    )
    write_log(directory, usual_records(), pin)
    browser = ConsoleSite(directory, Access()).browser()
    for path, shown in (("/services", "pinned to 1"), ("/acts", "flow open_books version 1")):
        text = browser.get(path).text
        assert shown in text
        assert "<script>alert" not in text


def test_a_shards_row_excludes_other_shards_that_share_its_name_prefix(site):
    statuses = []
    for name, count in (("shard-1", 3), ("shard-10", 40)):
        metrics = MetricsSnapshot(0)
        metrics.value("open", count)
        statuses.append(status_of(name, "orchestrator", figures=metrics.plain()))
    site.link.attach(*statuses)
    page = site.browser().get("/shards").text
    assert re.findall(r'data-label="Open" class="num">(\d+)', page) == ["3", "40"]
