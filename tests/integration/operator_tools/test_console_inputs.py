"""Each of the console's forms does what it shows, and refuses a value of the wrong type."""

import pytest

from integration.console_browser import expect, follow, running_browser
from integration.desk_rig import opened_desk
from polling import WAIT_S, until

pytestmark = pytest.mark.usefixtures("browser_installed")


@pytest.fixture(scope="module")
def browser():
    with running_browser() as browser:
        yield browser


@pytest.fixture
def desk(request):
    with opened_desk(request) as desk:
        yield desk


@pytest.fixture
def page(browser, desk):
    with desk.page(browser) as page:
        yield page


def press(page, name):
    follow(page.get_by_role("button", name=name))


def open_redrive(page, desk):
    """Of the two aborted orders, the submitted one needs a tick."""
    desk.switch("sold-out", on=True)
    desk.submit("submitted")
    desk.start("started")
    until(lambda: len(desk.find(state="aborted")), 2)
    desk.switch("sold-out", on=False)
    page.goto("/acts/new?act=redrive&state=aborted&flow=place")
    page.get_by_label("Reason").fill("restocked")


def redriven_keys(desk):
    return sorted(one.key for one in desk.find() if one.state != "aborted")


def open_event(page, desk, event):
    transaction = desk.start("order", waits=True)
    until(lambda: desk.found("order").sleeping)
    page.goto(f"/transactions/{transaction}/events/{event}")


def test_a_redrive_includes_what_is_ticked(page, desk):
    open_redrive(page, desk)
    page.get_by_label("submitted").check()
    press(page, "Redrive")
    assert redriven_keys(desk) == ["started", "submitted"]


def test_a_redrive_leaves_out_what_is_no_longer_ticked(page, desk):
    open_redrive(page, desk)
    page.get_by_label("submitted").check()
    press(page, "Check again")
    page.get_by_label("submitted").uncheck()
    press(page, "Redrive")
    assert redriven_keys(desk) == ["started"]


def test_a_redrive_asks_again_if_an_older_order_has_aborted_meanwhile(page, desk):
    older = desk.start("older", waits=True)
    until(lambda: desk.found("older").sleeping)
    open_redrive(page, desk)
    desk.operator.cancel([older], who="bob")
    until(lambda: len(desk.find(state="aborted")), 3)
    page.get_by_label("cancelled").check()
    press(page, "Redrive")
    assert redriven_keys(desk) == []
    expect(page.get_by_role("alert")).to_contain_text("Nothing was done")
    press(page, "Redrive")
    assert redriven_keys(desk) == ["older", "started"]


def test_enter_confirms_a_redrive(page, desk):
    open_redrive(page, desk)
    with page.expect_navigation():
        page.get_by_label("Recorded with your name").press("Enter")
    assert redriven_keys(desk) == ["started"]


def check_again(page, desk):
    open_redrive(page, desk)
    press(page, "Check again")
    press(page, "Check again")


def send_blank_reason(page, desk):
    page.goto(f"/acts/new?act=cancel&id={desk.start('order', waits=True)}")
    page.get_by_label("Reason").fill(" ")
    press(page, "Cancel")


def send_wrong_event(page, desk):
    open_event(page, desk, "counted")
    page.get_by_label("Parcels").fill("many")
    press(page, "Send counted")


def send_blank_name(page, desk):
    page.goto("/login")
    page.get_by_label("Name").fill(" ")
    press(page, "Use this name")


@pytest.mark.parametrize(
    "send", [check_again, send_blank_reason, send_wrong_event, send_blank_name]
)
def test_back_returns_to_a_form_that_was_shown_again(page, desk, send):
    send(page, desk)
    heading = page.locator("h1").inner_text()
    follow(page.get_by_role("link", name="Shards"))
    page.go_back()
    expect(page.locator("h1")).to_have_text(heading)
    expect(page.locator("form.act")).to_have_count(1)


def test_the_button_that_confirms_a_cancel_names_what_it_cancels(page, desk):
    desk.start_batch(["none"] * 2, waits=True)
    until(lambda: len(desk.find(flow="place", sleeping=True)), 2)
    first, second, batch = (
        desk.found(key).transaction for key in ("child/0", "child/1", "march/batch")
    )
    buttons = {
        f"id={first}": "Cancel the transaction",
        f"id={first}&id={second}": "Cancel 2 transactions",
        f"id={batch}": "Cancel the batch",
        f"id={batch}&batch=yes": "Cancel the open children",
    }
    for selection, name in buttons.items():
        page.goto(f"/acts/new?act=cancel&{selection}")
        assert page.locator("form.act button").inner_text() == name


def test_the_error_for_a_bad_time_names_the_zone_of_its_field(browser, desk):
    with desk.page(browser, timezone_id="Europe/Berlin") as page:
        page.context.add_cookies(
            [{"name": "raytx_zone", "value": "Europe/Berlin", "domain": "127.0.0.1", "path": "/"}]
        )
        page.goto("/transactions?flow=place")
        page.get_by_label("From (Europe/Berlin)").fill("last week")
        press(page, "Filter")
        assert "10:00 in Europe/Berlin" in page.get_by_role("alert").inner_text()


@pytest.mark.parametrize(
    ("label", "typed"),
    [("Parcels", "true"), ("Weight", "false"), ("Weight", "nan"), ("Counted At", "20261218")],
)
def test_a_field_of_an_event_refuses_another_type(page, desk, label, typed):
    open_event(page, desk, "counted")
    page.get_by_label("Parcels").fill("2")
    page.get_by_label(label).fill(typed)
    press(page, "Send counted")
    assert page.locator("input[aria-invalid]").count() == 1
    expect(page.get_by_label(label)).to_have_attribute("aria-invalid", "true")

    page.get_by_label(label).fill("")
    page.get_by_label("Parcels").fill("3")
    press(page, "Send counted")
    assert desk.client.lookup(key="order").outcome(WAIT_S).value == 3


def test_an_event_in_json_refuses_a_boolean_for_a_number(page, desk):
    body = '{"counts": [{"parcels": true}]}'
    problem = "counts.0.parcels: expected a whole number"
    open_event(page, desk, "all_counted")
    page.get_by_label("Body").fill(body)
    press(page, "Send all_counted")
    assert problem in page.locator("main").inner_text()
    assert problem in desk.run(f"raytx signal order all_counted '{body}'")
    assert "has accepted" in desk.run("""raytx signal order counted '{"parcels": "3"}'""")
