"""The console's pages for a call that an operator has sent again, or whose result they enter."""

import pytest

from integration.console_browser import expect, follow, opened_page, running_browser, serving
from integration.sellers_rig import SellersMarket
from polling import WAIT_S, until

pytestmark = pytest.mark.usefixtures("browser_installed")
FORGOTTEN = "E_KEY_FORGOTTEN"
STATEMENTS = ["It was carried out…", "It was not…"]


@pytest.fixture(scope="module")
def browser():
    with running_browser() as browser:
        yield browser


@pytest.fixture
def market(tmp_path, monkeypatch):
    monkeypatch.setattr("raytx.deploy.in_process.host.FINISH_S_MAX", 0)
    with SellersMarket(tmp_path).in_process() as market:
        market.books.switch("losing", on=True)
        yield market


@pytest.fixture
def page(browser, market):
    with (
        market.console() as site,
        serving(site) as url,
        opened_page(browser, url, statuses=[400]) as page,
    ):
        yield page


def confirm(page, button):
    page.get_by_label("Reason").fill("asked the bank")
    follow(page.get_by_role("button", name=button))


def prepare_resend(page, market):
    market.books.switch("dropping", on=True)
    transaction = market.park("ann", FORGOTTEN, loses="bonus")
    page.goto(f"/transactions/{transaction}")
    follow(page.get_by_role("link", name="It was not…"))
    page.get_by_label("I have checked").check()
    return transaction


def offered_buttons(page, transaction):
    """Read the text and the buttons at once, because the page updates itself."""
    page.goto(f"/transactions/{transaction}")
    text, buttons = page.locator("main").evaluate(
        "main => [main.innerText, [...main.querySelectorAll('.button')].map(one => one.text)]"
    )
    assert "Retry…" not in buttons
    assert "retried automatically" not in text
    assert bool(buttons) != ("The call of step bonus is under way" in text)
    return buttons


def test_a_resent_after_commit_payout_that_is_lost_again_is_never_shown_as_retried(page, market):
    transaction = prepare_resend(page, market)
    confirm(page, "Send again")
    until(lambda: market.books.calls("ann", "bonus"), 2)
    until(lambda: offered_buttons(page, transaction), STATEMENTS)
    assert (market.books.calls("ann", "bonus"), market.books.count("ann", "bonus")) == (2, 1)


def test_a_resent_after_commit_payout_has_no_buttons_while_it_is_under_way(page, market):
    transaction = prepare_resend(page, market)
    market.books.switch("slow", on=True)
    confirm(page, "Send again")
    until(lambda: market.books.has("called"))
    assert offered_buttons(page, transaction) == []


def test_a_result_refuses_a_boolean_for_a_number(page, market):
    typed = '{"transfer": "t9", "cents": true}'
    problem = "cents: expected a whole number"
    page.goto(f"/transactions/{market.park('ann', FORGOTTEN, loses='pay')}")
    follow(page.get_by_role("link", name="It was carried out…"))
    page.get_by_label("as JSON").fill(typed)
    confirm(page, "Record the result")
    assert problem in page.locator("main").inner_text()
    expect(page.get_by_label("as JSON")).to_have_value(typed)
    assert problem in market.run(f"raytx resolve ann pay --result '{typed}' --reason served")

    page.get_by_label("as JSON").fill(typed.replace("true", "900"))
    confirm(page, "Record the result")
    assert market.client.lookup(key="ann").outcome(WAIT_S).value["cents"] == 900
