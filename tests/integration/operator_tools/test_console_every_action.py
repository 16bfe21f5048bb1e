"""Whatever has parked an order, no action in the console pays twice, even if it is sent twice.

The providers have no idempotency keys. The operator is careless, but states nothing false.
"""

import re
import time
from concurrent.futures import ThreadPoolExecutor
from html import unescape
from itertools import product
from typing import NamedTuple
from urllib.parse import urlencode

import pytest
from msgspec.structs import replace
from starlette.testclient import TestClient

from integration.sellers_app import Paid, approved
from integration.sellers_rig import APP, SellersMarket
from integration.shop import running
from polling import WAIT_S, until
from raytx.errors import ErrorCode
from raytx.orchestrator.core.commit.parking import Parking
from raytx.orchestrator.core.policy.parking import ENDS, End
from samples import sample
from skipped_calls import skip_lost_calls

CALLS = ("hold", "slot", "pay", "fee", "capture", "bonus")
FORGOTTEN = "E_KEY_FORGOTTEN"
# More orders than any page has actions.
ORDERS = 12
QUIET_S = 0.3


class Reason(NamedTuple):
    code: str
    loses: str = ""
    then: str = ""
    # Whether the call that loses its answer has had no effect.
    is_dropped: bool = False

    def __str__(self):
        return "-".join(
            filter(None, (self.code, self.loses, self.then, "dropped" * self.is_dropped))
        )


REASONS = [
    *(Reason(FORGOTTEN, call, is_dropped=is_dropped) for call in CALLS for is_dropped in (0, 1)),
    Reason("E_FLOW_FAILED", then="bug"),
    Reason("E_WAIT_TIMEOUT", then="timeout"),
    Reason("E_SERVICE_UNAVAILABLE", then="outage"),
    Reason("E_SERVICE_ERROR", then="error"),
    Reason("BOUNCED", then="bounce"),
]
# These need a crashing shard, a deadlock or a bad deploy, so the test chooses the code of a bug.
FORCED = sorted(
    set(ENDS) - {reason.code for reason in REASONS} - {ErrorCode.FAILOVER, ErrorCode.CALL_UNDER_WAY}
)
# One call of each kind, and a refusal after the decision. The rare codes cover a flow's bug.
TYPICAL_REASONS = [
    Reason(FORGOTTEN, "slot", is_dropped=False),
    Reason(FORGOTTEN, "pay", is_dropped=True),
    Reason(FORGOTTEN, "capture", is_dropped=False),
    Reason(FORGOTTEN, "bonus", is_dropped=True),
    Reason("BOUNCED", then="bounce"),
]
# One code that a retry ends, and one that it does not.
TYPICAL_FORCED = list({End.RETRY in ENDS[code]: code for code in FORCED}.values())


class Clerk:
    """Takes the action with a given number, among all that the pages offer for an order."""

    def __init__(self, market, http):
        self._market = market
        self._http = http
        self.taken = []

    def take(self, seller, number):
        """Send the action's form twice. Return False if there are fewer actions."""
        addresses = self._offered(seller)
        if number >= len(addresses):
            return False
        page = self._http.get(addresses[number]).text
        if form := re.search(
            r'<form class="act" method="post" action="(.*?)".*</form>', page, re.DOTALL
        ):
            self.taken.append(addresses[number])
            body = urlencode(self._filled(seller, form[0]))
            for _ in range(2):
                headers = {"content-type": "application/x-www-form-urlencoded"}
                assert not self._http.post(form[1], content=body, headers=headers).is_server_error
                self.check(seller)
        return True

    def check(self, seller):
        books = self._market.books
        before = None
        while before != (before := [books.calls(seller, call) for call in CALLS]):
            time.sleep(QUIET_S)
        twice = [call for call in CALLS if books.count(seller, call) > 1]
        assert not twice, f"{seller} has paid twice, after {self.taken[-1:]}"

    def _offered(self, seller):
        transaction = self._market.found(seller).transaction
        pages = self._http.get(f"/transactions/{transaction}").text + self._http.get("/parked").text
        links = map(unescape, re.findall(r'href="(/acts/new[^"]*|[^"]*/events/\w+)"', pages))
        selections = (
            f"/acts/new?act={name}&{selection}"
            for name in ("retry", "cancel")
            for selection in (f"ticked=yes&id={transaction}", f"matching=yes&key={seller}")
        )
        return list(dict.fromkeys([*(link for link in links if transaction in link), *selections]))

    def _filled(self, seller, form):
        books = self._market.books
        hidden = re.findall(r'type="hidden" name="(\w+)" value="([^"]*)"', form)
        fields = {name: unescape(value) for name, value in hidden}
        fields |= {"reason": "in a hurry", "field.transfer": "t1", "field.cents": "900"}
        served = [call for call in CALLS if books.count(seller, call)]
        if 'name="result"' in form and "pay" in served:
            fields["result"] = '{"transfer": "t1", "cents": 900}'
        if "I have undone it" in form and fields["step"] in served:
            books.undo(seller, fields["step"])
            served.remove(fields["step"])
        if 'name="served"' in form:
            fields["served"] = " ".join(call for call in served if call != "capture")
        elif fields.get("step"):
            is_commit = self._market.found(seller).state == "committing"
            call = "capture" if is_commit and fields["step"] == "hold" else fields["step"]
            served = [call] if call in served else []
        if 'name="not_served"' in form and not served:
            fields["not_served"] = "yes"
        return fields


def take_every_action(market, sellers):
    """Give each order another action, first with its trouble and then without."""
    with market.console() as site, TestClient(site, base_url="http://127.0.0.1:8300") as http:
        clerk = Clerk(market, http)
        with ThreadPoolExecutor(ORDERS) as pool:
            assert not all(list(pool.map(clerk.take, sellers, range(ORDERS))))
            assert len(clerk.taken) > 1
            market.books.switch("broken", on=False)
            market.books.switch("losing", on=False)
            # The first action may have led to others, such as a redrive after a cancel.
            for number in range(2):
                list(pool.map(clerk.take, sellers, [number] * ORDERS))
            list(pool.map(clerk.check, sellers))


def park_all(market, reason):
    for trouble, is_on in ("broken", True), ("losing", True), ("dropping", reason.is_dropped):
        market.books.switch(trouble, on=is_on)
    sellers = [f"s{number}" for number in range(ORDERS)]
    for seller in sellers:
        market.start(seller, loses=reason.loses, then=reason.then)
    until(lambda: [market.codes(seller) for seller in sellers], [[reason.code]] * ORDERS)
    return sellers


@pytest.fixture
def market(tmp_path, monkeypatch):
    monkeypatch.setattr("raytx.deploy.in_process.host.FINISH_S_MAX", 0)
    with SellersMarket(tmp_path).in_process() as market:
        yield market


@pytest.mark.parametrize("reason", sample(TYPICAL_REASONS, long=REASONS), ids=str)
def test_nobody_pays_twice(market, reason):
    take_every_action(market, park_all(market, reason))


@pytest.mark.parametrize("code", sample(TYPICAL_FORCED, long=FORCED))
def test_nobody_pays_twice_with_a_rare_code(market, monkeypatch, code):
    # A shard only records a code that no retry ends.
    method = "park_order" if End.RETRY in ENDS[code] else "record"
    real = getattr(Parking, method)
    monkeypatch.setattr(
        Parking, method, lambda self, txn, verdict: real(self, txn, replace(verdict, code=code))
    )
    take_every_action(market, park_all(market, Reason(code, then="bug")))


@pytest.mark.parametrize(
    ("then", "is_served"),
    sample(
        [("approval first", True), ("bounce", False)],
        long=[*product(["approval first", "bounce"], [False, True])],
    ),
)
def test_nobody_pays_twice_after_a_restore(market, monkeypatch, then, is_served):
    """The backup has orders that are asleep before their calls, or that have a step left."""
    sellers = [f"s{number}" for number in range(ORDERS)]
    if then == "bounce":
        park_all(market, Reason("BOUNCED", then=then))
    else:
        for seller in sellers:
            market.start(seller, then=then)
        until(lambda: len(market.find(sleeping=True)), ORDERS)

    def approve():
        for seller in sellers if then != "bounce" else ():
            market.client.signal(approved, Paid(transfer="", cents=0), key=seller).answer(WAIT_S)

    market.run(f"raytx backup {market.data}-backup")
    if is_served:
        market.books.switch("broken", on=False)
        market.run("raytx retry --parked --yes")
        approve()
        until(lambda: market.find(state="open"), [])
    market.restore()
    skip_lost_calls(monkeypatch)
    approve()
    until(lambda: len(market.find(code="E_FAILOVER", parked=True)), ORDERS)
    take_every_action(market, sellers)


def test_the_check_notices_a_second_payment(market):
    market.books.switch("losing", on=True)
    market.park("ann", FORGOTTEN, loses="pay")
    market.run("raytx retry ann --not-served")
    until(lambda: market.books.calls("ann", "pay"), 2)
    with pytest.raises(AssertionError, match="paid twice"):
        Clerk(market, http=None).check("ann")


def test_on_postgresql_nobody_pays_twice(tmp_path, postgres_url, monkeypatch):
    monkeypatch.setattr("raytx.deploy.in_process.host.FINISH_S_MAX", 0)
    with SellersMarket(tmp_path, postgres_url).in_process() as market:
        take_every_action(market, park_all(market, Reason(FORGOTTEN, "pay", is_dropped=True)))
        assert market.find(state="committed")


@pytest.mark.needs_ray
def test_on_ray_nobody_pays_twice(head, tmp_path):
    market = SellersMarket(tmp_path)
    with running(market.data, APP) as market.client:
        take_every_action(market, park_all(market, Reason(FORGOTTEN, "pay", is_dropped=True)))
