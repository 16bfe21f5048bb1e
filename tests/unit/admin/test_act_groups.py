"""Equal actions form one group, and the pages together have every action once."""

import math

import pytest

from raytx.admin.act_groups import GAP_MS_MAX, NEWEST, grouped_acts, members_of
from raytx.storage.log_rows import StoredAct
from raytx.wire.messages import ActKind
from raytx.wire.records import Act


class ActLog:
    def __init__(self, *acts):
        self.stored = [StoredAct(number, act.at_ms, act) for number, act in enumerate(acts, 1)]

    def acts_before(self, number, limit):
        return [one for one in reversed(self.stored) if one.number < number][:limit]


def act(transaction, kind=ActKind.CANCEL, who="ada", at_ms=0):
    return Act(transaction, kind, who, "a reason", at_ms)


def letters(page):
    return ["".join(group.transactions) for group in page.groups]


@pytest.mark.parametrize(
    ("acts", "groups"),
    [
        ([act("a"), act("x", who="bob"), act("b"), act("y", who="bob")], ["yx", "ba"]),
        ([act("a"), act("b", ActKind.LATE_CANCEL), act("c")], ["ca"]),
        ([act("a"), act("b", ActKind.RETRY)], ["b", "a"]),
        ([act("a"), act("b", at_ms=GAP_MS_MAX + 1)], ["b", "a"]),
        ([act("a"), act("a")], ["a", "a"]),
        ([act("", ActKind.PAUSE), act("", ActKind.PAUSE)], ["", ""]),
        ([act("z", ActKind.CANCEL_CHILDREN), act("a"), act("b")], ["ba"]),
    ],
)
def test_a_group_lists_the_transactions_that_it_counts(acts, groups):
    log = ActLog(*acts)
    page = grouped_acts(log, 10)
    assert (letters(page), page.before) == (groups, 0)
    for group in page.groups:
        members = members_of(log, group.oldest.number, 10, group.newest.number + 1)
        assert "".join(letters(members)) == "".join(group.transactions)


@pytest.mark.parametrize(("limit", "read_max"), [(1, math.inf), (10, 2)])
def test_no_action_is_lost_between_pages(limit, read_max):
    log = ActLog(act("a"), act("x", who="bob"), act("b"), act("c"), act("y", who="bob"))
    found = ""
    before = NEWEST
    while before:
        page = grouped_acts(log, limit, before, read_max=read_max)
        shown = "".join(letters(page))
        assert len(page.groups) <= limit
        assert len(shown) <= read_max
        found += shown
        before = page.before
    assert sorted(found) == sorted("abcxy")
