"""The comparison of releases finds each kind of loss in broken figures, and no loss in noise."""

import pytest

from tests.comparison.figures import Figures
from tests.comparison.losses import Accepted, Measure, judge, read_accepted
from tests.comparison.releases import read_recording
from tests.comparison.rows import ROWS

GOOD = Figures(commits_s=(1, 2, 3, 10), charges=8, order_charges_max=5, aborts_s=10)
FEWER_COMMITS = GOOD._replace(commits_s=(1, 2, 3), charges=6)
MORE_CHARGES = GOOD._replace(charges=10)
FAILED = Figures(failure="not at rest")
BROKEN = {
    Measure.COMMITS: FEWER_COMMITS,
    Measure.CHARGES: MORE_CHARGES,
    Measure.DELAY: GOOD._replace(commits_s=(1, 2, 3, 14)),
    Measure.ABORT_DELAY: GOOD._replace(aborts_s=14),
    Measure.ORDER_CHARGES: GOOD._replace(order_charges_max=6),
    Measure.FAILURES: FAILED,
}


def lost(now, before=(GOOD,)):
    return [loss.measure for loss in judge(now, {"old": before}, charges_max=5).unaccepted]


def entry(measure, worst, against="old"):
    return Accepted("row", against, measure, worst, "a reason")


@pytest.mark.parametrize("measure", Measure)
def test_each_kind_of_loss_is_found(measure):
    assert lost([BROKEN[measure]]) == [measure]


@pytest.mark.parametrize(
    "now",
    [
        GOOD,
        GOOD._replace(commits_s=(1, 2, 3, 13), charges=9, aborts_s=13),
        GOOD._replace(commits_s=(1, 2, 3, 10, 200), charges=10),
    ],
    ids=["the same", "noise", "a further, late commit"],
)
def test_these_figures_are_no_loss(now):
    assert lost([now]) == []


def test_a_release_that_commits_nothing_is_compared_by_its_charges():
    assert lost([Figures(charges=2)], [Figures(charges=1)]) == [Measure.CHARGES]
    assert Measure.COMMITS in lost([Figures()])


def test_a_gain_against_one_release_does_not_hide_a_loss_against_another():
    (loss,) = judge(
        [FEWER_COMMITS], {"good": [GOOD], "bad": [GOOD._replace(commits_s=())]}
    ).unaccepted
    assert str(loss) == "commits: 3, but 4 in good"


def test_mixes_are_judged_by_their_totals():
    before = [GOOD] * 50
    assert lost([FEWER_COMMITS, MORE_CHARGES, *before[2:]], before) == []
    assert lost([FEWER_COMMITS] * 3 + before[3:], before) == [Measure.COMMITS]
    assert lost([MORE_CHARGES] * 50, before) == [Measure.CHARGES]
    assert lost([BROKEN[Measure.DELAY]] * 50, before) == [Measure.DELAY]
    assert lost([FAILED, *before[1:]], before) == [Measure.FAILURES]


def test_a_mix_that_failed_in_the_release_does_not_make_up_for_another():
    assert lost([GOOD, FEWER_COMMITS], [FAILED, GOOD]) == [Measure.COMMITS]


@pytest.mark.parametrize(
    ("measure", "within", "beyond"), [(Measure.COMMITS, 3, 4), (Measure.CHARGES, 2.5, 2.4)]
)
def test_an_entry_accepts_a_loss_only_up_to_its_worst_figure(measure, within, beyond):
    def problems(worst):
        return judge([BROKEN[measure]], {"old": [GOOD]}, [entry(measure, worst)]).problems

    assert len(problems(within)) == 0
    assert len(problems(beyond)) == 1


@pytest.mark.parametrize("other", [entry(Measure.DELAY, 99), entry(Measure.CHARGES, 99, "older")])
def test_an_entry_for_another_loss_accepts_nothing_and_is_stale(other):
    verdict = judge([MORE_CHARGES], {"old": [GOOD], "older": [MORE_CHARGES]}, [other])
    assert len(verdict.unaccepted) == 1
    assert verdict.stale == [other]
    assert len(verdict.problems) == 2


def test_each_accepted_loss_names_a_row_and_a_release_and_has_a_reason():
    entries = read_accepted()
    recorded = read_recording()
    assert entries
    for one in entries:
        assert recorded[one.against].keys() >= set(ROWS[one.workload])
        assert one.reason.strip()
