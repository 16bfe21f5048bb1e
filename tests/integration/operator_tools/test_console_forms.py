"""The console loses nothing that was typed, and shows when it is out of date; a fake deployment."""

import re
import time

import pytest

from integration.console_browser import PHONE, expect, follow, opened_page, running_browser, serving
from raytx.console.connection import ConnectionState, ConnectionStatus
from raytx.console.queries import Queries
from raytx.console.security import Access
from raytx.console.site import build_site
from raytx.errors import DefiniteError
from raytx.histogram import Histogram
from raytx.storage.data_directory import DataDirectory
from raytx.telemetry.event_log import Traceback
from raytx.telemetry.metrics import MetricsSnapshot
from raytx.web_safety.token_file import AccessToken
from unit.console import market
from unit.console.site import (
    ConsoleSite,
    attach,
    status_of,
    transaction_id,
    usual_records,
    write_log,
)

pytestmark = pytest.mark.usefixtures("browser_installed")
REASON = "checked by 👩‍💻"
ABORTED = transaction_id(0)
PARKED = transaction_id(2)
DOWN = ConnectionStatus(ConnectionState.DOWN, 1, "no deployment runs")
PLANNED = {"transaction": ABORTED, "saga": "s", "state": "aborted", "done": "dry_run"}


class Restartable(ConsoleSite):
    """A console whose restart ends all sessions, while its address stays the same."""

    def __init__(self, directory):
        super().__init__(directory, Access())
        self.restart()
        self.application = self._serve_as_asgi()

    def restart(self, token=None, app="raytx.actors.shop:app"):
        self._running = build_site(Queries(self.directory, app), self.link, Access(token=token))

    def _serve_as_asgi(self):
        async def serve(scope, receive, send):
            await self._running(scope, receive, send)

        return serve


@pytest.fixture
def site(tmp_path):
    directory = DataDirectory(tmp_path / "data")
    write_log(directory, usual_records())
    found = Restartable(directory)
    found.link.answers = {"retry": [], "redrive": [PLANNED]}
    attach(found)
    return found


@pytest.fixture
def flows(site, tmp_path):
    site.directory = DataDirectory(tmp_path / "flows")
    write_log(site.directory, market.flow_records(), services=market.app.by_service)
    site.restart(app=market.PATH)


@pytest.fixture(scope="module")
def browser():
    with running_browser() as found:
        yield found


@pytest.fixture
def page(site, browser):
    with (
        serving(site.application) as url,
        opened_page(browser, url, statuses=(400, 401, 403, 409)) as found,
    ):
        found.clock.install()
        yield found


def press(page, name):
    follow(page.get_by_role("button", name=name))


def refresh(page):
    """Let the page update itself once, and wait until it has."""
    page.evaluate("document.querySelector('.connection').id = 'old'")
    while page.locator("#old").count():
        page.clock.fast_forward(5_000)


def log_in(page, token):
    page.get_by_label("Token").fill(token)
    press(page, "Log in")


@pytest.mark.parametrize("action", [f"retry&id={PARKED}", f"redrive&id={ABORTED}"])
def test_a_reason_survives_a_restart_and_a_wrong_token(site, page, tmp_path, action):
    page.goto(f"/acts/new?act={action}")
    page.get_by_label("Reason").fill(REASON)
    page.get_by_label("Recorded with your name").fill("ann")
    token = AccessToken(tmp_path / "token")
    site.restart(token)
    press(page, re.compile("Retry|Redrive"))
    assert ABORTED not in page.locator("main").inner_text()
    log_in(page, "wrong")
    expect(page.get_by_label("Name")).to_have_value("ann")
    log_in(page, token.text)
    expect(page.get_by_label("Reason")).to_have_value(REASON)
    assert all(sent.get("dry_run") for _, sent in site.link.requested)
    press(page, re.compile("Retry|Redrive"))
    sent = site.link.requested[-1][1]
    assert (sent["who"], sent["reason"]) == ("ann", REASON)


@pytest.mark.usefixtures("flows")
def test_an_event_survives_a_restart(site, page):
    page.goto(f"/transactions/{market.SLEEPING}/events/approval")
    page.get_by_label("Yes").check()
    page.get_by_label("Reason").fill(REASON)
    site.restart(app=market.PATH)
    press(page, "Send approval")
    assert site.link.signals == []
    press(page, "Send approval")
    assert site.link.signals[0][2] == market.Verdict(approved=True, reason=REASON)


def test_a_name_that_is_changed_in_a_form_is_kept(page):
    page.goto(f"/acts/new?act=retry&id={PARKED}")
    page.get_by_label("Reason").fill(REASON)
    page.get_by_label("Recorded with your name").fill("bob")
    press(page, "Retry")
    expect(page.get_by_role("status")).to_contain_text(f"{REASON} by bob")
    expect(page.locator(".user a")).to_have_text("bob")


def test_a_reason_survives_another_check_of_a_redrive(site, page):
    site.link.answers["redrive"] = [PLANNED, PLANNED | {"done": "refused"}]
    page.goto("/acts/new?act=redrive&state=aborted")
    page.get_by_label("Reason").fill(REASON)
    page.get_by_label("submitted").check()
    press(page, "Check again")
    assert all(sent["dry_run"] for _, sent in site.link.requested)
    press(page, "Redrive")
    sent = site.link.requested[-1][1]
    assert (sent["include"], sent["reason"]) == (["submitted"], REASON)


def test_a_bad_filter_and_an_empty_selection_keep_their_pages(page):
    page.goto("/transactions?state=aborted&code=SOLD")
    page.get_by_label("From").fill("last week")
    press(page, "Filter")
    expect(page.get_by_role("alert")).to_contain_text("from")
    expect(page.get_by_label("From")).to_have_value("last week")
    expect(page.get_by_label("Code")).to_have_value("SOLD")
    page.goto("/parked")
    press(page, "Retry…")
    expect(page.get_by_role("alert")).to_contain_text("Tick at least one")
    expect(page.get_by_role("checkbox")).to_have_count(1)


def test_a_redrive_while_the_deployment_is_down_gets_one_answer(site, page):
    page.goto(f"/acts/new?act=redrive&id={ABORTED}")
    page.get_by_label("Reason").fill(REASON)
    site.link.status = DOWN
    site.link.answers["redrive"] = DefiniteError("E_UNREACHABLE", "nothing was done: it is down")
    press(page, "Redrive")
    expect(page.get_by_role("alert")).to_contain_text("Nothing was done. It is down")
    expect(page.get_by_label("Reason")).to_have_value(REASON)
    assert "may have" not in page.get_by_role("alert").inner_text()
    assert "succeeded" not in page.content()


@pytest.mark.parametrize("path", ["/", "/parked", f"/transactions/{ABORTED}"])
def test_the_header_and_the_title_follow_a_freeze_and_a_stop(site, page, path):
    page.goto(path)
    title = page.title()
    boxes = page.get_by_role("checkbox").all()
    for box in boxes:
        box.check()
    silent = (status_of(name, state="unreachable") for name in ("log", "shard-0"))
    site.link.attach(*silent, at_ms=time.time_ns() // 1_000_000)
    refresh(page)
    expect(page.locator(".connection")).to_have_text("unreachable, read-only")
    assert page.title().startswith("Unreachable · ")
    site.link.status = DOWN
    refresh(page)
    expect(page.locator(".connection")).to_have_text("down, read-only")
    expect(page).to_have_title(re.compile("^Down · (?!Unreachable)"))
    attach(site)
    refresh(page)
    expect(page).to_have_title(title)
    assert all(box.is_checked() for box in boxes)


def test_a_ticked_box_survives_the_end_of_the_login(site, page, tmp_path):
    page.goto("/parked")
    page.get_by_role("checkbox").check()
    token = AccessToken(tmp_path / "token")
    site.restart(token)
    page.clock.fast_forward(5_000)
    expect(page.locator(".connection")).to_have_text("logged out")
    press(page, "Retry…")
    page.get_by_label("Name").fill("ann")
    log_in(page, token.text)
    expect(page.locator("h1")).to_contain_text(PARKED)


@pytest.mark.parametrize("path", ["/", "/transactions", "/parked", f"/transactions/{PARKED}"])
def test_every_element_keeps_the_focus_through_a_refresh(page, path):
    page.goto(path)
    for summary in page.locator("[data-live] summary").all():
        summary.click()
    focusable = page.locator("[data-live] :is(a, button, input, summary, pre):visible")
    assert focusable.count() > 3
    for element in focusable.all():
        element.focus()
        refresh(page)
        expect(element).to_be_focused()


def test_a_long_exception_and_a_long_name_fit_a_phone(page, monkeypatch):
    raised = Traceback("receive", attempt=1, at_ms=1, text=f"ValueError: {'x' * 300}")
    monkeypatch.setattr("raytx.console.pages.failed_attempts", lambda *_: [raised])
    monkeypatch.setattr("raytx.console.pages.tracebacks_of", lambda *_: [raised])
    page.set_viewport_size(PHONE)
    page.goto(f"/acts/new?act=retry&id={PARKED}")
    page.get_by_label("Reason").fill("W" * 400)
    page.get_by_label("Recorded with your name").fill("W" * 64)
    press(page, "Retry")
    for path in (page.url, f"/acts/new?act=retry&id={PARKED}", f"/transactions/{PARKED}"):
        page.goto(path)
        assert page.evaluate("document.documentElement.scrollWidth") <= PHONE["width"], path
    expect(page.locator(".traceback summary")).to_contain_text("x" * 300)


@pytest.mark.usefixtures("flows")
def test_a_request_that_was_not_stored_is_not_shown_as_null(page):
    page.goto(f"/transactions/{market.COMMITTED}")
    expect(page.get_by_label("Request of charge")).to_have_text("not stored")


@pytest.mark.parametrize("took_s", [110, 61, 400, 1_900])
def test_no_percentile_is_far_above_the_slowest_order(site, page, took_s):
    took_ms = Histogram()
    for _ in range(14):
        took_ms.observe(took_s * 1_000)
    metrics = MetricsSnapshot(0)
    metrics.value("transactions", 14, saga="slow", outcome="committed", code="")
    metrics.histogram("decide_ms", took_ms, saga="slow", outcome="committed")
    shard = status_of("shard-0", "orchestrator", figures=metrics.plain())
    site.link.attach(shard, at_ms=time.time_ns() // 1_000_000)
    page.goto("/")
    for name in ("p50", "p99"):
        shown = page.locator("tr", has_text="slow").locator(f"[data-label={name}]").inner_text()
        ratio = float(shown.removesuffix(" ms").replace(",", "")) / 1_000 / took_s
        assert 0.9 < ratio < (1.1 if took_s == 110 else 1.5)
