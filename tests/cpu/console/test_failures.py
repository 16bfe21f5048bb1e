"""A bug stays in sight among refusals, and its transaction's page does not look like success."""

from __future__ import annotations

import html
import re

import pytest

from raytx.console import pages
from raytx.console.failures import READ_MAX, RECENT_MS, raised_in
from raytx.console.queries import Queries
from raytx.console.security import Access
from raytx.definitions.settings import LogLevel
from raytx.storage.data_directory import DataDirectory
from raytx.telemetry.event_log import configure_logging, log_event
from raytx.wire.records import Decided, Decision, Ended
from unit.console.site import HOSTILE, ConsoleSite, attach, begun, transaction_id, write_log

PLACE = "stock.py, line 7, in prepare_receive"
FAILED = "step 'receive' failed at inventory, attempts: 2; last: E_SERVICE_ERROR: "
FIRST = 2 * RECENT_MS // 60_000


def aborted(number: int, code: str, message: str) -> list:
    start = begun(number)
    txn = start.transaction
    at_ms = start.began_ms + 700
    decided = Decided(txn, Decision.ABORT, at_ms, code, message, "inventory", "receive", attempts=2)
    return [start, decided, Ended(txn, at_ms + 4)]


@pytest.fixture(scope="module")
def directory(tmp_path_factory):
    failures = [
        ("E_SERVICE_UNAVAILABLE", f"{FAILED}KeyError: 'tea' ({PLACE}: f(x))"),
        ("E_SERVICE_UNAVAILABLE", f"{FAILED}KeyError: token=secret1 {HOSTILE} ({PLACE}: f(x))"),
        ("E_SERVICE_UNAVAILABLE", "inventory did not answer step 'receive' after 2 attempts"),
        *((f"REFUSAL_{number % 10}", f"only {number} left") for number in range(READ_MAX + 5)),
    ]
    records = aborted(0, "E_FLOW_FAILED", "the flow raised TypeError: fixed long ago")
    for number, failure in enumerate(failures, FIRST):
        records += aborted(number, *failure)
    found = DataDirectory(tmp_path_factory.mktemp("failures") / "data")
    write_log(found, records)
    return found


def test_failures_are_grouped_by_cause_with_bugs_first(directory):
    groups = Queries(directory, "raytx.actors.shop:app").failures().groups
    assert [(group.cause.kind, group.transactions, group.may_have_more) for group in groups] == [
        ("bug", 2, False),
        ("outage", 1, False),
        *[("business", 21, False)] * 5,
        *[("business", 20, False)] * 5,
    ]
    text = ConsoleSite(directory, Access()).browser().get("/").text
    assert text.index("KeyError") < text.index("REFUSAL_") < text.index("4 more")
    assert "secret1" not in text
    assert HOSTILE not in text


@pytest.mark.parametrize(("minutes", "headline"), [(5, "1 recent bug"), (20, "No problems")])
def test_the_headline_mentions_a_fresh_bug(directory, monkeypatch, minutes, headline):
    monkeypatch.setattr(pages.Site, "now_ms", lambda _: begun(FIRST + minutes).began_ms)
    monkeypatch.setattr(pages, "alerts_of", lambda *_: [])
    site = ConsoleSite(directory, Access())
    attach(site)
    assert f"{headline}</h1>" in site.browser().get("/").text


def test_a_page_leads_with_the_key_and_the_exception_and_marks_failed_attempts(directory):
    where = {"transaction": transaction_id(FIRST), "step": "receive", "level": "ERROR"}
    configure_logging("inventory", directory.path, LogLevel.INFO, stderr=False)
    try:
        log_event("ask_failed", **where, attempt=1, message="answered 429")
        log_event("handler_failed", **where, attempt=2, traceback="  f(x)\nKeyError: 'tea'")
    finally:
        configure_logging("inventory", None, LogLevel.OFF, stderr=False)
    page = ConsoleSite(directory, Access()).browser().get(f"/transactions/{where['transaction']}")
    words = " ".join(html.unescape(re.sub("<.*?>", " ", page.text)).split())
    assert f"order-{FIRST} open_books {where['transaction']} bug KeyError: 'tea' {PLACE}" in words
    assert "2 failed attempts, prepare 700 ms" in words
    assert "decide 700 ms, rollback 4 ms" in words
    assert page.text.count("bar-failed") == 2
    assert "bar-commit" not in page.text


@pytest.mark.parametrize(
    "prefix", ["", FAILED, "the flow raised ", "step 'receive' failed at inventory: "]
)
@pytest.mark.parametrize("text", ["AssertionError", "ValueError: bad (really)\nSee: here"])
def test_the_exception_is_found_in_every_kind_of_message(prefix, text):
    message = f"{prefix}{text} ({PLACE}: f(x))"
    assert raised_in("E_SERVICE_ERROR", message) == (text.partition(":")[0], text, PLACE)
    assert not any(raised_in("DECLINED", message))
