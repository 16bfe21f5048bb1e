"""What the console and `raytx status` say about a deployment's health is true."""

from __future__ import annotations

import re
import shlex
import time
from contextlib import ExitStack, contextmanager

import pytest
from typer.testing import CliRunner

from integration.console_browser import expect, follow, opened_page, running_browser, serving
from integration.shop import APP, open_shop, order
from polling import WAIT_S, until
from raytx import FaultSettings, Settings
from raytx.admin.operator import Operator
from raytx.cli.main import cli
from raytx.console.connection import ConsoleConnection
from raytx.console.queries import Queries
from raytx.console.security import Access
from raytx.console.site import build_site
from raytx.histogram import Histogram
from raytx.storage.data_directory import DataDirectory
from raytx.telemetry.metrics import MetricsSnapshot
from raytx.wire.records import Decided, Decision, Ended, Parked
from unit.console.site import (
    ConsoleSite,
    attach,
    begun,
    status_of,
    transaction_id,
    usual_records,
    write_log,
)

pytestmark = pytest.mark.usefixtures("browser_installed")
ORDERS = 12
PAGES = ("/services", "/", "/transactions", "/waiting", "/parked", "/shards", "/acts")
# One edge of each element that matches a selector. The headers of cards are hidden.
EDGES = """([selector, edge]) => [...document.querySelectorAll(selector)]
    .filter((one) => !one.closest("thead")).map((one) => one.getBoundingClientRect()[edge])"""


@pytest.fixture(scope="module")
def browser():
    with running_browser() as found:
        yield found


@pytest.fixture
def data(tmp_path):
    """A path that is wider than any terminal, and that a shell needs quotes for."""
    return tmp_path / ("the shop's " + "x" * 200) / "data"


@pytest.fixture
def rehearsal(data):
    opened = open_shop(data, Settings(rehearsal=True), in_process=True)
    yield opened
    Operator(opened.client).resume(service="payment", who="ann")
    opened.client.set_faults("payment", None)
    opened.close()


@contextmanager
def console_of(data, browser):
    place = DataDirectory(data)
    connection = ConsoleConnection(place)
    connection.start()
    try:
        until(connection.latest)
        site = build_site(Queries(place, APP), connection, Access())
        with serving(site) as url, opened_page(browser, url) as page:
            yield page
    finally:
        connection.close()


@pytest.fixture
def page(rehearsal, data, browser):
    with console_of(data, browser) as opened:
        yield opened


def fake_site(tmp_path, records):
    directory = DataDirectory(tmp_path / "data")
    write_log(directory, records)
    return ConsoleSite(directory, Access())


def place_orders(shop, **faults):
    shop.client.set_faults("payment", FaultSettings(**faults))
    return [shop.client.submit("place_order", order(), deadline_ms=600_000) for _ in range(ORDERS)]


def fail_payment(shop):
    place_orders(shop, transient=1)
    until(lambda: sum(len(one.get("failing", ())) for one in shop.statuses()), ORDERS)


def run(*words):
    ran = CliRunner().invoke(cli, [str(word) for word in words])
    assert ran.exit_code == 0, (words, ran.output)
    return ran.stdout


def test_waiting_lists_the_orders_of_a_paused_service(rehearsal, data, page):
    fail_payment(rehearsal)
    Operator(rehearsal.client).pause(service="payment", who="ann", reason="it fails")
    page.goto("/waiting")
    rows = page.get_by_role("row").filter(has_text="payment is paused by an operator")
    expect(rows).to_have_count(ORDERS)
    expect(page.locator("main")).not_to_contain_text("No transaction is waiting")
    status = run("status", "--data", data)
    assert f"{ORDERS} transactions waiting for payment" in status
    assert "keeps failing" not in status


def test_a_failing_service_says_why_and_links_to_its_work(rehearsal, data, page):
    fail_payment(rehearsal)
    page.goto("/services")
    row = page.get_by_role("row").filter(has_text="payment")
    expect(row).to_contain_text(re.compile("failing.*a simulated transient failure"))
    expect(row.locator(".state-serving")).to_have_count(0)
    expect(page.locator(".state-failing")).to_have_count(1)
    follow(row.get_by_role("link", name="payment"))
    expect(page.locator("tbody a.id")).to_have_count(ORDERS)
    page.goto("/waiting?service=shipping")
    expect(page.locator("main")).to_contain_text("No transaction is waiting for shipping")
    top = run("top", "--once", "--every", "0.1", "--data", data)
    assert re.search(r"payment +failing", top)
    assert "a simulated transient failure" in top


def test_no_percentile_exceeds_the_timeouts_by_more_than_5_percent(tmp_path, browser):
    site = fake_site(tmp_path, [])
    took_ms = Histogram()
    for late_ms in range(1, 101):
        took_ms.observe(30_000 + late_ms)
    figures = MetricsSnapshot(0)
    figures.value("transactions", 100, saga="place_order", outcome="aborted", code="E_TIMEOUT")
    figures.histogram("decide_ms", took_ms, saga="place_order", outcome="aborted")
    site.link.attach(status_of("shard-0", "orchestrator", figures=figures.plain()))
    with serving(site.application) as url, opened_page(browser, url) as page:
        page.goto("/")
        row = page.get_by_role("row").filter(has_text="place_order")
        for name, real_ms in (("p50", 30_050), ("p99", 30_099)):
            shown = row.locator(f"[data-label={name}]").inner_text()
            assert int(re.sub(r"\D", "", shown)) == pytest.approx(real_ms, rel=0.05)


def test_the_headline_says_that_nearly_all_orders_abort(rehearsal, data, page):
    for handle in place_orders(rehearsal, decline=1):
        assert not handle.outcome(WAIT_S).committed
    rehearsal.client.set_faults("payment", None)
    page.goto("/")
    headline = "Nearly all transactions of place_order abort: SIMULATED_DECLINE"
    expect(page.locator("h1.verdict-warn")).to_have_text(headline)
    assert "abort, most often with SIMULATED_DECLINE" in run("status", "--check", "--data", data)
    for handle in place_orders(rehearsal):
        assert handle.outcome(WAIT_S).committed
    expect(page.locator("h1")).to_have_text("No problems")


def test_the_figures_of_a_deployment_that_has_gone_are_marked_as_old(data, browser):
    with ExitStack() as deployment:
        deployment.callback(open_shop(data, Settings(), in_process=True).close)
        with console_of(data, browser) as page:
            page.goto("/")
            legend = page.locator(".chart .key").filter(has_text="open")
            expect(legend).to_have_text("open 0")
            deployment.close()
            page.locator(".connection-down").wait_for()
            assert not re.search(r"\d", legend.inner_text())
            expect(page.locator("h1")).to_have_text("The deployment is down")
            expect(page.get_by_text("These charts are old")).to_be_visible()
            page.goto("/services")
            assert not page.locator(".state-serving").count()


def test_the_figures_of_a_console_that_has_gone_are_marked_as_old(tmp_path, browser):
    site = fake_site(tmp_path, [])
    attach(site)
    with browser.new_context(timezone_id="UTC", viewport={"width": 800, "height": 400}) as context:
        page = context.new_page()
        with serving(site.application) as url:
            page.goto(url)
            assert page.locator("h1").inner_text() == "No problems"
        page.locator(".connection-lost").wait_for()
        assert re.fullmatch(r"As of [\d:]+ UTC: No problems", page.locator("h1").inner_text())
        expect(page.get_by_text("The console does not answer")).to_be_in_viewport()
        expect(page.locator("[data-live]")).to_have_css("filter", "grayscale(1)")
        expect(page.locator(".chart").get_by_text("now", exact=True)).to_have_count(0)


def test_recent_failures_count_two_outages_for_a_stated_period(tmp_path, browser):
    records = []
    for service, numbers in (("payment", range(230)), ("shipping", range(240, 450))):
        for start in map(begun, numbers):
            reason = "E_SERVICE_UNAVAILABLE", f"{service} did not answer", service, "pay"
            decided = Decided(start.transaction, Decision.ABORT, start.began_ms, *reason)
            records += [start, decided, Ended(start.transaction, start.began_ms)]
    site = fake_site(tmp_path, records)
    with serving(site.application) as url, opened_page(browser, url) as page:
        page.goto("/")
        section = page.get_by_role("region", name="Recent failures")
        assert section.locator("[data-label=Transactions]").all_inner_texts() == ["210", "230"]
        expect(section.get_by_role("heading")).to_contain_text("since 2025-11-22 02:09:00 UTC")


@pytest.mark.parametrize("paused", [{"service": "payment"}, {"flow": "place_order"}])
def test_the_advice_for_a_pause_runs_and_has_a_button(rehearsal, data, page, paused):
    def pause():
        assert Operator(rehearsal.client).pause(**paused, who="ann", reason="a test")

    pause()
    page.goto("/")
    shown = page.locator(".alert code").inner_text()
    run(*shlex.split(shown)[1:])
    pause()
    (printed,) = re.findall("`(raytx resume .*)`", run("status", "--data", data))
    run(*shlex.split(printed)[1:])
    pause()
    page.goto("/")
    follow(page.get_by_role("link", name="Resume…"))
    page.get_by_label("Reason").fill("it is over")
    follow(page.locator("form.act button"))
    assert "no problems found" in run("status", "--data", data)


def test_the_advice_for_a_parked_step_names_it_and_has_buttons(tmp_path, browser):
    *records, parked = usual_records()
    site = fake_site(tmp_path, [*records, Parked(parked.transaction, "receive", "JAM", "", 1)])
    attach(site)
    where = ["--data", str(site.directory.data)]
    advised = [
        ["raytx", "retry", transaction_id(2), *where],
        ["raytx", "resolve", transaction_id(2), "receive", "--reason", "done by hand", *where],
    ]
    with serving(site.application) as url, opened_page(browser, url) as page:
        for path in (f"/transactions/{transaction_id(2)}", "/"):
            page.goto(path)
            alert = page.locator(".alert").filter(has_text="JAM")
            commands = [shlex.split(one) for one in alert.locator("code").all_inner_texts()]
            assert commands[-2:] == advised
        assert alert.locator(".button").all_inner_texts() == [
            "List them",
            "Retry…",
            "Mark as done…",
        ]
        follow(alert.get_by_role("link", name="Mark as done…"))
        expect(page.locator("h1")).to_contain_text(f"step receive of {transaction_id(2)}")


def test_the_menu_and_all_buttons_fit_the_screen(tmp_path, browser):
    site = fake_site(tmp_path, usual_records())
    since_ms = time.time_ns() // 1_000_000 - 60_000
    error = "the provider of payment is not responding: ConnectError"
    attach(site, breakers={"payment": {"state": "open", "since_ms": since_ms, "last_error": error}})
    with serving(site.application) as url, opened_page(browser, url) as page:
        page.goto("/login")
        page.get_by_label("Name").fill("an operator")
        follow(page.get_by_role("button", name="Use this name"))
        for path in PAGES:
            page.goto(path)
            for width, menu_rows in ((820, 1), (390, 2), (1_100, 1), (1_280, 1)):
                page.set_viewport_size({"width": width, "height": 900})
                assert len(set(page.evaluate(EDGES, ["header nav a", "top"]))) == menu_rows, width
                assert max(page.evaluate(EDGES, ["main *, header *", "right"])) <= width, path
