"""An operator in a browser follows a batch, and the queue for a turn."""

import re

import pytest

from integration.console_browser import expect, follow, opened_page, running_browser, serving
from integration.sellers_app import Paid, Run, approved
from integration.sellers_rig import SellersMarket
from polling import WAIT_S, until

pytestmark = pytest.mark.usefixtures("browser_installed")


@pytest.fixture(scope="module")
def browser():
    with running_browser() as browser:
        yield browser


@pytest.fixture
def market(tmp_path, monkeypatch):
    monkeypatch.setattr("raytx.deploy.in_process.host.FINISH_S_MAX", 0)
    with SellersMarket(tmp_path).in_process() as market:
        market.books.switch("broken", on=True)
        yield market


@pytest.fixture
def page(browser, market):
    with market.console() as site, serving(site) as url, opened_page(browser, url) as page:
        yield page


def start_batch(market, **counts):
    run = Run(folder=str(market.books.folder), **counts)
    market.client.submit("settle_all", run, key="run").outcome(WAIT_S)
    until(lambda: market.find(key="march/batch"))


def search_batch(page, market, parked=0, aborted=0):
    start_batch(market, parked=parked, aborted=aborted)
    until(lambda: len(market.find(parked=True, flow="settle")), parked)
    until(lambda: len(market.find(state="aborted")), aborted)
    page.goto("/search?text=march")


def click(page, name):
    follow(page.get_by_role("link", name=name, exact=True))


def confirm(page, button):
    page.get_by_label("Reason").fill("wrong month")
    page.get_by_label("Recorded with your name").fill("ada")
    follow(page.get_by_role("button", name=button))


def test_a_batch_is_found_by_its_key_and_leads_to_all_of_its_children(page, market):
    market.park("stranger", "BOUNCED", flow="settle", then="bounce")
    start_batch(market, parked=15, aborted=45)
    until(lambda: len(market.find(parked=True, batch="march")), 15)
    until(lambda: len(market.find(state="aborted", batch="march")), 45)
    page.goto("/search?text=march")
    expect(page.locator(".batch")).to_contain_text("and 35 more")
    for name, rows in ("All 15 parked children", 15), ("All 45 aborted children", 45):
        click(page, name)
        expect(page.locator("tbody tr")).to_have_count(rows)
        page.go_back()
    click(page, "All children")
    click(page, "Older")
    expect(page.locator("tbody tr")).to_have_count(10)

    page.goto("/search?text=run")
    expect(page.locator(".alert-ok")).to_have_count(0)
    expect(page.locator("main")).not_to_contain_text(re.compile(r"\b0 aborted"))
    market.books.switch("broken", on=False)
    click(page, "Retry the parked children…")
    confirm(page, "Retry 15 transactions")
    until(lambda: [one.key for one in market.find(parked=True)], ["stranger"])


def test_commands_select_the_children_of_a_batch(market):
    # This key was used before the batch, so its transaction is no child.
    market.park("settle/0", "BOUNCED", flow="settle", then="bounce")
    start_batch(market, parked=13, aborted=2)
    until(lambda: len(market.find(parked=True)), 13)
    assert len(re.findall(r"settle/\d+", market.run("raytx list --batch march"))) == 14
    assert "and 2 more" in market.run("raytx show march")
    assert "no batch has the key 'april'" in market.run("raytx list --batch april")
    market.books.switch("broken", on=False)
    market.run("raytx retry --batch march --parked --yes")
    until(lambda: [one.key for one in market.find(parked=True)], ["settle/0"])


def test_the_cancel_of_unstarted_children_is_counted_and_recorded(page, market):
    market.run("raytx pause --flow settle --reason wait")
    start_batch(market, aborted=4)
    page.goto("/search?text=march")
    click(page, "Cancel the open children…")
    expect(page.locator("main")).to_contain_text("4 open children, of which 4 have not started")
    confirm(page, "Cancel")
    expect(page.locator("main .alert")).to_contain_text("4 of 4")
    click(page, "Back to the transaction")
    expect(page.get_by_role("row", name="cancel children by ada")).to_contain_text("wrong month")
    assert re.search("ada cancel_children .* wrong month", market.run("raytx acts"))
    assert len(market.find(batch="march", code="E_CANCELLED")) == 4


def test_a_cancel_that_finds_only_decided_children_is_not_reported_as_done(page, market):
    search_batch(page, market, parked=2)
    click(page, "Cancel the open children…")
    market.books.switch("broken", on=False)
    market.run("raytx retry --batch march --parked --yes")
    until(lambda: len(market.find(batch="march", state="committed")), 2)
    confirm(page, "Cancel")
    expect(page.locator("main .alert")).to_contain_text("No child was cancelled")


def test_the_cancel_of_a_batch_has_one_true_description(page, market):
    search_batch(page, market, parked=2)
    click(page, "Cancel the batch…")
    expect(page.locator("main")).to_contain_text("nothing is rolled back")
    expect(page.locator("main")).not_to_contain_text("rolls back")
    confirm(page, "Cancel")
    click(page, "Back to the transaction")
    expect(page.locator("main .alert").first).to_contain_text("2 of them are parked")
    expect(page.locator("main")).not_to_contain_text("No action is needed")
    expect(page.get_by_role("link", name="Redrive…")).to_have_count(0)


def test_a_waiter_links_to_the_present_holder_which_lists_its_waiters(page, market):
    ids = {}
    for seller in "ann", "bob", "cy":
        ids[seller] = market.start(seller, flow="settle", then="turn")
        until(lambda seller=seller: "PREPARED" in market.run(f"raytx show {seller}"))
    page.goto(f"/transactions/{ids['cy']}")
    follow(page.locator("main .alert").get_by_role("link", name=ids["ann"]))
    expect(page.locator("main .alert li a")).to_have_text([ids["bob"], ids["cy"]])

    market.client.signal(approved, Paid(transfer="t", cents=1), key="ann").answer(WAIT_S)
    page.goto(f"/transactions/{ids['cy']}")
    expect(page.locator("main .alert a")).to_have_text([ids["bob"]])
