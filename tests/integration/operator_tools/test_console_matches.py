"""The console's search and lists name all that matches, and their counts and links agree."""

import json
import re

import pytest

from integration.console_browser import expect, follow, running_browser
from integration.desk_rig import opened_desk
from needs import on_postgres
from polling import until
from raytx import TransactionQuery

pytestmark = pytest.mark.usefixtures("browser_installed")


@pytest.fixture(scope="module")
def browser():
    with running_browser() as browser:
        yield browser


@pytest.fixture(params=["directory", on_postgres("postgresql")])
def desk(request):
    with opened_desk(request, request.param) as desk:
        yield desk


@pytest.fixture
def page(browser, desk):
    with desk.page(browser) as page:
        yield page


def click(page, name):
    follow(page.get_by_role("link", name=name, exact=True))


def listed_ids(page):
    """Return the transactions on this page of a list, and on all older ones."""
    ids = page.locator("tbody a.id").all_inner_texts()
    while page.get_by_role("link", name="Older").count():
        click(page, "Older")
        ids += page.locator("tbody a.id").all_inner_texts()
    return ids


def test_a_key_does_not_hide_the_other_transactions_with_that_business_key(page, desk):
    desk.switch("sold-out", on=True)
    aborted = desk.submit("ORD-5", number="ORD-5")
    desk.switch("sold-out", on=False)
    page.goto("/search?text=ORD-5")
    assert page.url.endswith(aborted)

    committed = desk.submit("ORD-5-again", number="ORD-5")
    page.goto("/search?text=ORD-5")
    assert page.locator("h1").inner_text() == "2 transactions match ORD-5"
    assert listed_ids(page) == [aborted, committed]
    assert aborted in page.locator(".lead").inner_text()
    assert committed in desk.run("raytx show ORD-5")


def test_an_incomplete_list_of_matches_says_so(page, desk):
    def search(ids):
        length = next(at for at in range(32) if min(ids)[at] != max(ids)[at])
        prefix = ids[0][:length]
        page.goto(f"/search?text={prefix}")
        return prefix

    ids = [desk.submit(f"key-{number}", number="key-0") for number in range(10)]
    prefix = search(ids)
    assert page.locator("h1").inner_text() == f"10 transactions match {prefix}"
    assert "and more" not in desk.run(f"raytx show {prefix}")

    ids += [desk.submit(f"key-{number}", number="key-0") for number in (10, 11)]
    prefix = search(ids)
    assert page.locator("h1").inner_text() == f"More than 10 transactions match {prefix}"
    assert listed_ids(page) == sorted(ids, reverse=True)[:10]
    for command in f"raytx show {prefix}", "raytx show key-0", "raytx cancel key-0":
        assert re.search(r"(\w{32}, ){9}\w{32} and more", desk.run(command))


def test_the_attempts_of_one_order_do_not_hide_another_with_its_business_key(desk):
    other = desk.submit("first", number="ORD-5")
    desk.switch("sold-out", on=True)
    desk.submit("second", number="ORD-5")
    for _ in range(12):
        desk.operator.redrive(["second"], who="ada", include=["submitted"])
        until(lambda: desk.found("second").ended_ms)
    assert f"ids: {desk.found('second').transaction}, {other}" in desk.run("raytx show ORD-5")


def test_the_cancel_of_many_children_is_one_action(page, desk):
    desk.operator.pause(flow="place_all", who="bob", reason="an older action")
    desk.operator.resume(flow="place_all", who="bob")
    desk.start_batch(["none"] * 221, waits=True)
    until(lambda: len(desk.find(flow="place", sleeping=True)), 221)
    page.goto("/search?text=march")
    click(page, "Cancel the open children…")
    page.get_by_label("Reason").fill("wrong month")
    follow(page.get_by_role("button", name="Cancel"))
    page.goto("/acts")
    assert page.locator("td[data-label=Action]").all_inner_texts() == ["cancel", "resume", "pause"]

    click(page, "221 transactions")
    assert sorted(listed_ids(page)) == sorted(one.transaction for one in desk.find(flow="place"))
    assert re.search("cancel 221 transactions wrong month .* older action", desk.run("raytx acts"))
    assert len(json.loads(desk.run("raytx acts --limit 500 --json"))["acts"]) == 223


def test_every_action_can_be_reached(page, desk):
    for number in range(30):
        desk.operator.pause(flow="place", who="bob", reason=f"pause {number}")
        desk.operator.resume(flow="place", who="bob", reason=f"resume {number}")
    page.goto("/acts")
    reasons = page.locator("td[data-label=Reason]")
    newest = reasons.all_inner_texts()
    assert page.get_by_role("link", name="Older").count() == 1
    click(page, "Older")
    expected = [f"{act} {number}" for number in range(30) for act in ("pause", "resume")]
    assert newest + reasons.all_inner_texts() == expected[::-1]
    expect(page.get_by_role("link", name="Older")).to_have_count(0)
    assert "left out" in desk.run("raytx acts --limit 59")
    assert "left out" not in desk.run("raytx acts --limit 60")


def test_a_batch_counts_its_redriven_children_and_its_links_list_what_they_count(page, desk):
    # This child counts as aborted, although it has never run.
    desk.submit("child/0")
    desk.switch("sold-out", on=True)
    desk.switch("recalled", on=True)
    desk.start_batch(["sold-out"] * 16 + ["recalled"] * 12, waits=True)
    until(lambda: desk.found("march/batch").ended_ms)
    desk.switch("sold-out", on=False)
    desk.operator.redrive(TransactionQuery(batch="march"), who="ada")
    until(lambda: len(desk.find(batch="march", sleeping=True)), 15)
    desk.run("""raytx signal child/1 counted '{"parcels": 1}'""")
    until(lambda: len(desk.find(batch="march", state="open")), 14)

    page.goto("/search?text=march")
    links = page.get_by_role("link", name=re.compile(r"All \d+")).all_inner_texts()
    for name in links:
        click(page, name)
        assert len(listed_ids(page)) == int(name.split()[1]), name
        page.go_back()
    assert links == ["All 14 open children", "All 12 aborted children"]
    redriven = "of which 27 were redriven (1 committed, 14 open, 12 aborted again)"
    expect(page.locator(".batch")).to_contain_text(redriven)
    expect(page.locator(".batch")).to_contain_text("Never started, or expired: child/0")
    assert redriven in desk.run("raytx show march")
