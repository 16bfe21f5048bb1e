"""The console as an operator uses it: a real deployment, the real command, a real browser."""

from __future__ import annotations

from contextlib import ExitStack, closing

import pytest

from integration.console_browser import (
    DESK,
    PHONE,
    expect,
    follow,
    opened_page,
    running_browser,
    running_console,
)
from integration.shop import running
from polling import WAIT_S, until
from raytx.admin.audit.auditor import audit
from raytx.orchestrator.transaction_log.queries import TransactionQuery
from raytx.orchestrator.transaction_log.reader import LogReader
from raytx.storage.data_directory import DataDirectory

APP = "integration.console_app:app"

pytestmark = pytest.mark.usefixtures("browser_installed")


def found(data, **query):
    with closing(LogReader(DataDirectory(data).read_log())) as log:
        return log.find(TransactionQuery(**query))


def confirm(page, reason):
    """Give the reason, confirm, and return the result that the page shows."""
    page.get_by_label("Reason").fill(reason)
    page.locator("form.act button").click()
    page.wait_for_url("**/acts/results/*")
    return page.locator("main").inner_text()


def narrow_pages_do_not_scroll_sideways(page, paths):
    page.set_viewport_size(PHONE)
    for path in paths:
        page.goto(path)
        assert page.evaluate("document.documentElement.scrollWidth") <= PHONE["width"], path
        assert "tok_canary" not in page.content()
    page.set_viewport_size(DESK)


def find_and_open(page, letters):
    page.goto("/transactions")
    page.get_by_text("Filters").click()
    page.get_by_label("Key", exact=True).fill("to-nobody")
    follow(page.get_by_role("button", name="Filter"))
    expect(page.locator("tbody tr")).to_have_count(1)
    follow(page.get_by_role("link", name=letters["nobody"]))
    expect(page.locator(".lane")).to_have_count(3)
    page.get_by_text("office.write").click()
    expect(page.locator("#step-1")).to_contain_text("[redacted]", use_inner_text=True)
    narrow_pages_do_not_scroll_sideways(
        page,
        [
            "/",
            "/transactions",
            f"/transactions/{letters['nobody']}",
            "/parked",
            "/services",
            "/shards",
            "/acts",
            "/login",
            f"/acts/new?act=retry&id={letters['ann']}",
        ],
    )


def retry_both(page, client, letters):
    page.goto("/login?next=/parked")
    page.get_by_label("Name").fill("ann")
    follow(page.get_by_role("button", name="Use this name"))
    page.get_by_label(f"Select {letters['nobody']}, step post").check()
    follow(page.get_by_role("button", name="Retry…"))
    assert "by ann" in confirm(page, "somebody may have moved in")
    client.submit("open_office", {"office": "main"}).outcome(WAIT_S)
    # The step may have been retried in the meantime
    page.goto(f"/acts/new?act=retry&id={letters['ann']}")
    confirm(page, "the office is open again")
    page.goto(f"/transactions/{letters['ann']}")
    page.locator("h1 .state-committed").wait_for()


def resolve_the_other(page, letters):
    page.goto(f"/transactions/{letters['nobody']}")
    follow(page.get_by_role("link", name="Mark post as done…"))
    assert "by ann" in confirm(page, "posted by hand")
    page.goto("/acts")
    actions = [row.split("\t") for row in page.locator("tbody tr").all_inner_texts()]
    assert [one[1:3] for one in actions if letters["nobody"] in one[3]] == [
        ["ann", "resolve"],
        ["ann", "retry"],
    ]


@pytest.mark.needs_ray
def test_an_operator_can_list_filter_open_retry_and_resolve(head, tmp_path):
    data = tmp_path / "data"
    with ExitStack() as deployment:
        client = deployment.enter_context(running(data, APP))
        letters = {
            to: client.submit("send_letter", {"letter": f"to-{to}", "to": to})
            .outcome(WAIT_S)
            .transaction
            for to in ("ann", "nobody")
        }
        until(lambda: len(found(data, parked=True)) == len(letters))
        with (
            running_console(data) as url,
            running_browser() as browser,
            opened_page(browser, url) as page,
        ):
            page.goto("/")
            page.get_by_text("1 parked at office: NO_SUCH_ADDRESSEE").wait_for()
            page.locator(".connection-attached").wait_for()
            page.keyboard.press("Tab")
            assert page.evaluate("document.activeElement.textContent") == "Skip to the content"

            find_and_open(page, letters)
            retry_both(page, client, letters)
            until(lambda: found(data, key="to-ann")[0].ended_ms)
            resolve_the_other(page, letters)

            deployment.close()
            page.goto("/")
            page.locator(".connection-down").wait_for()
            follow(page.get_by_role("link", name="Transactions", exact=True))
            expect(page.locator("tbody tr")).to_have_count(3)
            with running(data, APP):
                page.goto("/")
                page.locator(".connection-attached").wait_for()
    assert audit(data, client.deployment.app).ok
