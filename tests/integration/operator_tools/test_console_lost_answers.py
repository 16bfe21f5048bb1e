"""An operator in a browser settles a payout whose answer was lost."""

import pytest

from integration.console_browser import PHONE, expect, follow, opened_page, running_browser, serving
from integration.sellers_rig import SellersMarket
from polling import WAIT_S, until

pytestmark = pytest.mark.usefixtures("browser_installed")
FORGOTTEN = "E_KEY_FORGOTTEN"
STATEMENT = "I have checked that the provider has no record of step pay"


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


def open_payout(page, market):
    transaction = market.park("ann", FORGOTTEN, loses="pay")
    page.goto(f"/transactions/{transaction}")
    return transaction


def click(page, name):
    follow(page.get_by_role("link", name=name, exact=True))


def confirm(page, button):
    page.get_by_label("Reason").fill("asked the bank")
    follow(page.get_by_role("button", name=button))


def test_nothing_is_sent_until_the_operator_states_that_the_call_is_unknown(page, market):
    market.books.switch("dropping", on=True)
    transaction = open_payout(page, market)
    market.books.switch("losing", on=False)
    expect(page.locator("main .button:not(.quiet)")).to_have_count(0)
    page.goto(f"/acts/new?act=retry&id={transaction}")
    page.get_by_label(STATEMENT).evaluate("box => box.required = false")
    confirm(page, "Send again")
    expect(page.get_by_role("alert")).to_contain_text("Nothing was done")
    assert market.books.calls("ann", "pay") == 1

    page.get_by_label(STATEMENT).check()
    confirm(page, "Send again")
    assert market.client.lookup(key="ann").outcome(WAIT_S).committed
    assert market.books.count("ann", "pay") == 1
    click(page, "Back to the transaction")
    expect(page.locator("main")).to_contain_text("not served: attempt 1")


@pytest.mark.parametrize("by_filter", [False, True])
def test_a_selection_leaves_the_payout_out_and_says_so(page, market, by_filter):
    market.books.switch("broken", on=True)
    payout = market.park("ann", FORGOTTEN, loses="pay")
    market.park("bob", "E_FLOW_FAILED", then="bug")
    market.books.switch("broken", on=False)
    page.goto("/transactions?parked=yes" if by_filter else "/parked")
    for box in page.get_by_role("checkbox").all():
        box.check()
    follow(page.get_by_role("button", name="Retry…"))
    expect(page.locator("#left-out").get_by_role("link")).to_have_text([payout])
    confirm(page, "Retry")
    expect(page.get_by_role("row").last).to_contain_text("bob")
    assert market.client.lookup(key="bob").outcome(WAIT_S).committed
    assert market.books.calls("ann", "pay") == 1


@pytest.mark.parametrize("second", ["It was not…", "Cancel…"])
def test_one_statement_allows_one_call(page, market, second):
    market.books.switch("dropping", on=True)
    transaction = open_payout(page, market)
    other = page.context.new_page()
    other.goto(f"/transactions/{transaction}")
    for tab, button in (page, "It was not…"), (other, second):
        click(tab, button)
        tab.get_by_label(STATEMENT).check()
    confirm(page, "Send again")
    until(lambda: market.books.count("ann", "pay"), 1)
    confirm(other, "Cancel" if second == "Cancel…" else "Send again")
    expect(other.get_by_role("status").last).to_contain_text("refused")
    assert (market.books.calls("ann", "pay"), market.found("ann").state) == (2, "preparing")


def send_again(page):
    click(page, "It was not…")
    page.get_by_label(STATEMENT).check()
    confirm(page, "Send again")


def test_the_back_button_does_not_carry_a_statement_over_to_the_next_attempt(page, market):
    market.books.switch("dropping", on=True)
    open_payout(page, market)
    send_again(page)
    until(lambda: "--attempt 2" in market.run("raytx show ann"))
    page.go_back()
    page.get_by_label(STATEMENT).check()
    confirm(page, "Send again")
    expect(page.get_by_role("status").last).to_contain_text("refused")
    assert (market.books.calls("ann", "pay"), market.books.count("ann", "pay")) == (2, 1)


def test_no_page_asks_about_a_call_that_is_under_way(page, market):
    market.books.switch("dropping", on=True)
    transaction = open_payout(page, market)
    market.books.switch("slow", on=True)
    send_again(page)
    until(lambda: market.books.has("called"))
    click(page, "Back to the transaction")
    expect(page.locator("main .alert").first).to_contain_text("is under way")
    expect(page.locator("main .button")).to_have_count(0)
    for action in "retry", "cancel", "resolve&pivot=yes", "resolve&pivot=yes&step=pay":
        page.goto(f"/acts/new?id={transaction}&act={action}")
        expect(page.locator("main")).to_contain_text("is under way")
        expect(page.locator("form.act")).to_have_count(0)
    page.goto("/parked")
    expect(page.locator("main tbody .button")).to_have_count(0)

    market.books.switch("slow", on=False)
    until(lambda: market.codes("ann"), [FORGOTTEN])
    page.goto(f"/transactions/{transaction}")
    expect(page.get_by_role("link", name="It was carried out…")).to_have_count(1)
    assert (market.books.calls("ann", "pay"), market.books.count("ann", "pay")) == (2, 1)


def test_the_first_alert_has_the_call_and_both_answers(page, market):
    open_payout(page, market)
    alert = page.locator("main .alert").first
    identity = market.run("raytx show ann").partition("call.reference is ")[2].partition(",")[0]
    assert identity.endswith("-pay")
    expect(alert).to_contain_text(identity)
    expect(alert.locator("pre")).to_contain_text('"seller": "ann"')
    expect(alert.get_by_role("link")).to_have_text(["It was carried out…", "It was not…"])
    for untrue in "It is retried", "cannot be cancelled", "raytx retry", "Resolve":
        expect(page.locator("main")).not_to_contain_text(untrue)
    page.set_viewport_size(PHONE)
    assert page.evaluate("document.documentElement.scrollWidth") <= PHONE["width"]


def test_advice_for_the_shell_keeps_its_lines(page, market):
    market.books.switch("broken", on=True)
    page.goto(f"/transactions/{market.park('ann', 'E_FLOW_FAILED', then='bug')}")
    expect(page.locator(".notice").last).to_have_css("white-space", "pre-wrap")
    expect(page.locator("main")).to_contain_text("The flow cannot be cancelled")
    expect(page.get_by_role("link", name="Cancel…")).to_have_count(0)


def test_the_names_of_the_forms_say_what_they_do(page, market):
    open_payout(page, market)
    click(page, "It was carried out…")
    expect(page.get_by_role("heading", level=1)).to_contain_text("Record the result: step pay")
    page.go_back()
    click(page, "Abort without undoing…")
    expect(page.locator(".lead")).to_contain_text("stays in place")
    confirm(page, "Abort without undoing")
    assert not market.client.lookup(key="ann").outcome(WAIT_S).committed
    assert market.books.count("ann", "hold") == 1


def test_the_list_of_parked_transactions_leads_to_the_same_cancel(page, market):
    market.books.switch("dropping", on=True)
    open_payout(page, market)
    click(page, "Cancel…")
    own_form = page.locator("main").inner_text().partition("Transaction\n")[0]
    page.goto("/parked")
    click(page, "Cancel…")
    assert page.locator("main").inner_text().partition("Transaction\n")[0] == own_form
    page.get_by_label(STATEMENT).check()
    confirm(page, "Cancel")
    assert market.client.lookup(key="ann").outcome(WAIT_S).code == "E_CANCELLED"
    until(lambda: market.books.count("ann", "hold"), 0)


@pytest.mark.parametrize("typed", ['{"transfer": "t9", "cents": "many"}', "7", '{"transfer": '])
def test_a_wrong_result_is_kept_beside_the_expected_fields(page, market, typed):
    open_payout(page, market)
    click(page, "It was carried out…")
    page.get_by_label("as JSON").fill(typed)
    confirm(page, "Record the result")
    expect(page.get_by_role("alert")).to_contain_text("Nothing was done")
    expect(page.get_by_role("alert")).not_to_contain_text("file")
    expect(page.get_by_label("as JSON")).to_have_value(typed)
    expect(page.get_by_label("Reason")).to_have_value("asked the bank")
    fields = ["transfer: string", "cents: integer", "note: string or null, optional"]
    expect(page.locator("#expected li")).to_have_text(fields)

    page.get_by_label("as JSON").fill('{"transfer": "t9", "cents": 900}')
    confirm(page, "Record the result")
    assert market.client.lookup(key="ann").outcome(WAIT_S).value["transfer"] == "t9"
    assert market.books.calls("ann", "pay") == 1
