"""The recipes for a shop do what their page says."""

import os
import subprocess
import sys
from datetime import timedelta
from importlib import import_module
from pathlib import Path

import pytest

from manual import EXAMPLES, ROOT, blocks, write_examples
from raytx import connect
from raytx.testing import given

PAGE = (ROOT / "docs/how-to/recipes.md").read_text()


@pytest.fixture
def app(tmp_path, monkeypatch):
    write_examples(tmp_path)
    monkeypatch.syspath_prepend(tmp_path)
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("PATH", str(Path(sys.executable).parent), prepend=os.pathsep)
    yield import_module("theatre_app").app
    for name in EXAMPLES:
        sys.modules.pop(name, None)


def shell(block: str) -> str:
    script = " && ".join(line[2:] for line in block.splitlines() if line.startswith("$ "))
    return subprocess.run(["sh", "-c", script], capture_output=True, text=True, check=True).stdout


def ticket(customer: str) -> dict:
    return {"customer": customer, "show": "gala"}


def test_a_correction_my_bookings_and_the_sales_report(app):
    correct, report = blocks("console", PAGE)
    with connect("theatre-data", app="theatre_app:app", in_process=True) as client:
        shell(correct)
        handles = [client.submit("booking", ticket("ann"), key=key) for key in "ab"]
        assert all(one.waiting().answer() for one in handles)
        client.signal("confirmed", None, key="a").answer()
        handles[0].applied().answer()
        found = import_module("my_bookings").bookings_of(client, "ann")
        assert found == ["gala: held", "gala: 1 confirmed"]
        assert shell(report).splitlines()[-1] == report.splitlines()[-1]


def test_a_basket_holds_what_is_added_and_frees_what_is_removed(app):
    with connect("theatre-data", app="theatre_app:app", in_process=True) as client:
        client.submit("add_seats", {"show": "gala", "seats": 2, "reason": ""}).outcome()
        basket = client.submit("basket", {"customer": "ann"}, key="basket")
        basket.waiting().answer()

        def click(event: str, item: str) -> list[str]:
            client.signal(event, "gala", key="basket", item=item).answer()
            return list(basket.waiting().answer().results)

        assert click("added", "1") == ["take"]
        assert click("added", "2") == click("added", "3") == ["take", "take.2"]
        assert client.submit("booking", ticket("bob")).outcome().code == "E_TOO_LITTLE"
        assert click("removed", "4") == ["take", "take.2", "add"]
        assert client.submit("booking", ticket("bob")).waiting().answer()
        client.signal("confirmed", None, key="basket").answer()
        assert basket.outcome().value == ["gala"]


@pytest.mark.parametrize("accepts", [True, False])
def test_the_waiting_list_offers_a_seat_to_each_customer_in_turn(app, accepts):
    scenario = given(app).submitted("add_seats", {"show": "gala", "seats": 1, "reason": ""})
    story = [("booking", "ann"), ("join", "bob"), ("join", "eve"), ("give_back", "ann")]
    for minutes, (flow, who) in enumerate(story, 1):
        scenario = scenario.submitted(
            flow, ticket(who), key=flow + who, after=timedelta(minutes=minutes)
        )
    scenario = scenario.signalled("confirmed", None, key="bookingann", after=timedelta(seconds=90))
    if accepts:
        second = "queue/gala/00000002"
        scenario = scenario.signalled("confirmed", None, key=second, after=timedelta(hours=3))
    left = {key: count for key, count in scenario.run().stored("theatre").items() if count}
    assert left == {"tickets/eve/gala" if accepts else "seats/gala": 1}
