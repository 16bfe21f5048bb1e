"""Browser-only behaviour of the console, tested in a real browser with a fake deployment."""

from __future__ import annotations

import pytest

from integration.console_browser import (
    PHONE,
    WAIT_MS,
    expect,
    follow,
    opened_page,
    running_browser,
    running_console,
    serving,
)
from raytx.cli import web
from raytx.console.connection import ConnectionState, ConnectionStatus
from raytx.console.security import Access
from raytx.storage.data_directory import DataDirectory
from raytx.web_safety.token_file import AccessToken
from unit.console.site import ConsoleSite, attach, transaction_id, usual_records, write_log

pytestmark = pytest.mark.usefixtures("browser_installed")


@pytest.fixture(scope="module")
def browser():
    with running_browser() as found:
        yield found


@pytest.fixture
def site(tmp_path):
    directory = DataDirectory(tmp_path / "data")
    write_log(directory, usual_records())
    return ConsoleSite(directory, Access())


@pytest.fixture
def address(site):
    with serving(site.application) as url:
        yield url


def test_pages_update_themselves_without_disturbing_the_reader(site, address, browser):
    attach(site)
    with opened_page(browser, address) as page:
        # Stop the clock, or a slow machine would refresh the page between two steps of this test.
        page.clock.install(time=0)
        page.clock.pause_at(3_600)
        page.goto("/")
        page.get_by_role("link", name="Open", exact=True).focus()
        attach(site, state="unreachable")
        page.clock.fast_forward(5_000)
        page.get_by_text("service-payment does not answer").wait_for()
        site.link.status = ConnectionStatus(ConnectionState.LOST, 1, "no answer")
        page.clock.fast_forward(5_000)
        page.locator(".connection-lost").wait_for()
        assert (
            page.evaluate("document.activeElement.getAttribute('href')")
            == "/transactions?state=open&sleeping=no"
        )
        page.get_by_role("button", name="Pause updates").click()
        attach(site)
        page.clock.fast_forward(5_000)
        page.locator(".connection-attached").wait_for()
        expect(page.locator("main")).to_contain_text("cannot be reached")
        page.goto("/parked")
        box = page.get_by_label(f"Select {transaction_id(2)}, step receive")
        box.check()
        site.link.status = ConnectionStatus(ConnectionState.LOST, 1, "no answer")
        page.clock.fast_forward(5_000)
        page.locator(".connection-lost").wait_for()
        box.uncheck()
        page.clock.fast_forward(5_000)
        expect(box).to_have_count(0)


def test_a_link_from_another_site_keeps_the_session(site, address, browser):
    with opened_page(browser, address) as page:
        page.goto("/login?next=/acts")
        page.get_by_label("Name").fill("ann")
        follow(page.get_by_role("button", name="Use this name"))
        page.wait_for_url("**/acts")
        page.goto("about:blank")
        page.set_content(f'<a href="{address}parked">from elsewhere</a>')
        page.get_by_text("from elsewhere").click()
        page.get_by_role("heading", name="Parked").wait_for(timeout=WAIT_MS)
        expect(page.locator(".user a")).to_have_text("ann")


def test_the_console_works_without_javascript(site, address, browser):
    site.link.attach()
    site.link.answers["resolve"] = {
        "transaction": transaction_id(2),
        "saga": "s",
        "state": "aborting",
        "done": "done",
        "code": "",
        "message": "",
    }
    with opened_page(browser, address, java_script_enabled=False) as page:
        page.goto("/parked")
        expect(page.locator("#pause")).to_be_hidden()
        follow(page.get_by_role("link", name="Mark as done…"))
        page.get_by_label("Reason").fill("by hand")
        page.keyboard.press("Tab")
        page.keyboard.press("Tab")
        page.keyboard.press("Enter")
        page.wait_for_url("**/acts/results/1")
        assert site.link.requested[0][1]["reason"] == "by hand"


def test_times_are_shown_in_the_browsers_zone(site, address, browser):
    with opened_page(browser, address, timezone_id="Africa/Nairobi") as page:
        page.goto(f"/transactions/{transaction_id(0)}")
        page.get_by_text("2025-11-22 21:40:00 EAT").first.wait_for()
        page.wait_for_load_state()
        loaded = []
        page.on("load", lambda _: loaded.append(page.url))
        page.goto("/transactions")
        expect(page.get_by_text("Time zone: Africa/Nairobi (EAT)")).to_be_visible()
        assert len(loaded) == 1


def test_long_texts_and_dates_fit_a_phone(site, address, browser):
    attach(site)
    with opened_page(browser, address) as page:
        page.set_viewport_size(PHONE)
        for path in ("/", "/transactions", f"/transactions/{transaction_id(2)}", "/parked"):
            page.goto(path)
            assert page.evaluate("document.documentElement.scrollWidth") <= PHONE["width"], path


@pytest.mark.parametrize("zone", ["UTC", "Africa/Nairobi"])
def test_the_link_logs_in_and_leaves_the_token_nowhere(browser, site, zone, monkeypatch):
    data = site.directory.path
    with running_console(data, "--login") as url:
        token = AccessToken(data / "console.token")
        link = web.console_link(f"{url}transactions", token)
        opened = []
        monkeypatch.setattr(web.webbrowser, "open", opened.append)
        with web.opened_in_browser(link, data):
            for start in link, *opened:
                with browser.new_context(timezone_id=zone) as context:
                    requests = []
                    context.on("request", requests.append)
                    # The second page has a session already.
                    for page in context.new_page(), context.new_page():
                        page.goto(start, wait_until="commit")
                        expect(page.get_by_role("button", name="Log out")).to_be_visible()
                        expect(page).to_have_url(f"{url}transactions")
                    sent = [(one.url.partition("#")[0], one.all_headers()) for one in requests]
                    assert token.text not in str(sent)
        with browser.new_context() as context:
            page = context.new_page()
            page.goto(f"{url}transactions#token=wrong", wait_until="commit")
            expect(page.get_by_role("alert")).to_contain_text("Wrong token")
