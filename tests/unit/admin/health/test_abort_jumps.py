"""Which deploys are blamed for aborts, and which release an operator is sent back to."""

from contextlib import closing
from itertools import count

import pytest
from msgspec.structs import replace

from raytx.admin.health.abort_jumps import SHOWN_MS, abort_jumps
from raytx.admin.health.diagnosis import advise, is_healthy
from raytx.admin.health.observation import FailingFlow, Observed
from raytx.deploy.record import following
from raytx.orchestrator.transaction_log.reader import LogReader
from raytx.storage.data_directory import DataDirectory
from raytx.storage.place import Definitions, DeployedRelease
from raytx.wire.ids import make_id
from raytx.wire.records import Decided, Decision, Ended
from raytx.wire.subflows import PARENT_LABEL
from unit.console.site import BEGAN_MS, begun, write_log

HOUR_MS = 3_600_000
GOOD = [""] * 20
BAD = ["TOO_SMALL"] * 20


def history(names: str) -> list[DeployedRelease]:
    """One release per letter and hour."""
    before = None
    for hour, name in enumerate(names):
        new = Definitions("shop:app", name, name, {})
        before = replace(new, releases=following(before, "", new, BEGAN_MS + hour * HOUR_MS))
    return before.releases


def called_by_parent(failure: str, service: str):
    """Make each transaction a child, whose abort ends its parent with this code and culprit."""

    def records(first, last):
        at_ms = first.began_ms - 1
        code = last[0].code and failure
        txn = make_id(at_ms, 7, 1, 0)
        key = f"parent of {first.key}"
        return [
            replace(first, transaction=txn, key=key, flow="order", began_ms=at_ms),
            replace(first, labels=((PARENT_LABEL, txn),)),
            *last,
            Decided(txn, Decision(bool(code)), last[0].at_ms, code, service=code and service),
            Ended(txn, last[0].at_ms),
        ]

    return records


@pytest.fixture
def advice(tmp_path):
    def of(names, *hours, now_ms=BEGAN_MS + 5 * HOUR_MS, queued_ms=0, after_ms=1, parent=None):
        records = []
        numbers = count(1)
        for hour, codes in enumerate(hours):
            for code in codes:
                number = next(numbers)
                at_ms = BEGAN_MS + hour * HOUR_MS + after_ms + number
                began_ms = at_ms - queued_ms
                txn = make_id(began_ms, 7, 1, number)
                decision = Decision(bool(code))
                first = replace(begun(number, "place"), transaction=txn, began_ms=began_ms)
                last = [Decided(txn, decision, at_ms, code), Ended(txn, at_ms)]
                records += parent(first, last) if parent else [first, *last]
        directory = DataDirectory(tmp_path / "data")
        write_log(directory, records)
        with closing(LogReader(directory.read_log())) as log:
            jumps = list(abort_jumps(log, history(names), now_ms))
        previous = names[-2:-1]
        return advise(
            Observed(
                actors=[], releases=history(names), abort_jumps=jumps, previous_release=previous
            )
        )

    return of


@pytest.mark.parametrize("queued_ms", [0, 2 * HOUR_MS])
def test_a_jump_offers_the_rollback_and_the_redrive_but_is_not_unhealthy(advice, queued_ms):
    (found,) = advice("ab", [*GOOD, "SOLD_OUT"], ["SOLD_OUT", *BAD], queued_ms=queued_ms)
    assert found.brief == "aborts of place jumped from 5% to 100% after a deploy: TOO_SMALL"
    assert "`raytx reload --previous` returns to release a" in found.do
    hour = "17" if queued_ms else "19"
    assert f"raytx redrive --flow place --code TOO_SMALL --since 2025-11-22T{hour}:40" in found.do
    assert is_healthy(Observed(actors=[]), [found])


@pytest.mark.parametrize(
    ("names", "before", "after", "more"),
    [
        ("aa", GOOD, BAD, {}),
        ("ab", [], BAD, {}),
        ("ab", GOOD + BAD, GOOD + BAD + BAD[:8], {}),
        ("ab", GOOD, BAD[:4], {}),
        ("ab", GOOD, ["E_CANCELLED"] * 20, {}),
        ("ab", GOOD, ["E_TIMEOUT"] * 20, {"queued_ms": 30_000}),
        ("ab", GOOD, ["E_TIMEOUT"] * 20, {"after_ms": HOUR_MS // 2}),
        ("ab", GOOD, BAD, {"now_ms": BEGAN_MS + HOUR_MS + SHOWN_MS}),
    ],
    ids=["restart", "new flow", "chance", "few", "cancels", "handover", "later outage", "old"],
)
def test_other_aborts_are_not_blamed_on_a_deploy(advice, names, before, after, more):
    assert advice(names, before, after, **more) == []


@pytest.mark.parametrize("code", ["TOO_SMALL", "E_TIMEOUT"])
def test_a_jump_in_a_subflow_offers_one_redrive_of_its_parents(advice, code):
    parent = called_by_parent(code, "place")
    (found,) = advice("ab", GOOD, BAD, after_ms=HOUR_MS // 2, parent=parent)
    assert f"raytx redrive --flow order --code {code} --since" in found.do


@pytest.mark.parametrize("code", ["", "E_CANCELLED"])
def test_a_jump_in_a_subflow_that_has_aborted_no_parent_offers_no_redrive(advice, code):
    assert advice("ab", GOOD, BAD, parent=called_by_parent(code, "")) == []


def test_later_orders_do_not_hide_a_backlog_that_was_refused_at_the_start(advice):
    (found,) = advice("ab", GOOD, BAD, GOOD * 11)
    assert "to 100%" in found.what


@pytest.mark.parametrize("names", ["aba", "abc"])
def test_once_the_release_is_replaced_only_the_redrive_is_offered(advice, names):
    (found,) = advice(names, GOOD, BAD, GOOD)
    assert "--until 2025-11-22T20:40" in found.do
    assert "reload" not in found.do


def test_a_second_bad_release_is_not_rolled_back_to_the_first(advice):
    (found,) = advice("abc", GOOD, BAD, BAD)
    assert "put back the code of release a" in found.do


@pytest.mark.parametrize(
    ("names", "may_return"),
    [
        ("ab", True),
        ("abb", True),
        ("aba", False),
        ("abca", False),
        ("abab", True),
        ("abac", True),
        ("ababc", False),
    ],
)
def test_a_release_that_was_rolled_back_is_never_advised(names, may_return):
    failing = FailingFlow("pay", failed=9, decided=9, codes=["E_FLOW_FAILED"], example="a")
    releases = history(names)
    observed = Observed(
        actors=[], failing_flows=[failing], releases=releases, previous_release=releases[-2].code
    )
    (found,) = advise(observed)
    assert ("--previous" in found.do) == may_return
    assert ("deploy a fix" in found.do) == (not may_return)


def test_a_rollback_is_recognised_although_an_earlier_raytx_made_the_deploy():
    before, new = (Definitions("shop:app", name, name, {}) for name in "ba")
    assert [release.code for release in following(before, "a", new, 5)] == ["a", "b", "a"]


def test_a_deploy_is_no_longer_blamed_if_its_rollback_changes_nothing(advice):
    assert advice("aba", GOOD, BAD, BAD) == []


def test_a_bad_release_that_is_deployed_twice_is_reported_once(advice):
    (found,) = advice("abab", GOOD, BAD, GOOD, BAD)
    assert "returns to release a" in found.do
