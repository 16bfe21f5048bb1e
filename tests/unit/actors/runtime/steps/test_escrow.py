"""A take or an add waits only if running transactions matter to it, and never starves."""

import pytest

from raytx.wire.messages import first_execution
from unit.actors.runtime.locking.locking_rig import chained, rig_with
from unit.actors.runtime.locking.locking_stories import hold, release, resume, statuses, undo
from unit.actors.scripted_services import commit, prepare, rollback, txn

SHORT = "E_TOO_LITTLE"


def answer(rig, number, lines, **more):
    return rig.send(prepare(number, *lines.split("; "), **more))[-1][1]


@pytest.mark.parametrize("restarts", [False, True])
@pytest.mark.parametrize(
    ("running", "step", "expected"),
    [
        ("take q 3", "take q 7", "yes"),
        ("take q 3", "take q 8", "waits"),
        ("take q 3", "take q 10", "waits"),
        ("take q 3", "take q 11", SHORT),
        ("give q 3", "take q 10", "yes"),
        ("give q 3", "take q 13", "waits"),
        ("give q 3", "take q 14", SHORT),
        # A refusal must stay true.
        ("take q 14", "give q 3", "yes"),
        ("take q 14", "give q 4", "waits"),
        ("take q 14", "take q 10", "yes"),
        ("take q 14", "get q", "yes"),
        ("take q 14", "put q 20", "waits"),
        ("get q", "take q 14", SHORT),
        ("put q 20", "take q 14", "waits"),
        # So must a success, even in a refused step, which reserves nothing.
        ("take q 3; need x", "take q 7", "yes"),
        ("take q 3; need x", "take q 8", "waits"),
        ("take q 3; need x", "take q 1 9", "yes"),
        ("take q 3; need x", "del q", "waits"),
        ("give q 3; need x", "del q", "waits"),
        ("take q 3 5", "take q 2", "yes"),
        ("take q 3 5", "take q 3", "waits"),
        ("take q 3", "take q 7 none", "yes"),
        ("take q 3", "take q 8 none", "waits"),
        ("take q 30 none", "take q 30 none", "yes"),
        ("give q 1", "take q 30 none", "yes"),
        ("take q 12 -5", "take q 3 -5", "yes"),
        ("take q 12 -5", "take q 4 -9", "waits"),
        ("take q 12 -5", "take q 16 -5", SHORT),
        ("take new 2 -3", "take new 1 -3", "yes"),
        ("take q 1", "put r 1; take r 3 -2", "yes"),
        ("take q 1", "put r 1; take r 4 -2", SHORT),
        # The value of a `TooLittle` is a read.
        ("take q 1", "peek q 11", "waits"),
        ("peek q 11", "take q 1", "waits"),
    ],
)
def test_a_step_beside_a_running_one(running, step, expected, restarts):
    rig = rig_with("put q 10")
    assert answer(rig, 1, running) != "waits"
    if restarts:
        rig.restart()
    assert answer(rig, 2, step) == expected
    rig.send(rollback(1), rollback(2))
    rig.assert_nothing_held()


def test_all_waiters_are_refused_together_when_the_last_unit_is_sold():
    rig = rig_with("put q 1")
    assert [answer(rig, one, "take q 1") for one in (1, 2, 3, 4)] == ["yes", *["waits"] * 3]
    assert rig.send(rollback(1))[1:] == [(2, "yes")]
    assert rig.send(commit(2))[1:] == [(3, SHORT), (4, SHORT)]


def test_a_waiter_is_refused_as_soon_as_it_cannot_fit():
    rig = rig_with("put q 10")
    rig.send(prepare(1, "take q 1"), prepare(2, "take q 1"), prepare(3, "take q 10"))
    assert rig.send(commit(1))[1:] == [(3, SHORT)]


def test_a_waiter_runs_when_a_sleeper_is_cancelled():
    rig = rig_with("put q 10")
    hold(rig, 1, "take q 5")
    rig.send(prepare(2, "take q 5"), prepare(3, "take q 5"))
    assert rig.send(rollback(1))[1:] == [(3, "yes")]


def test_a_resumed_hold_counts_once_and_a_resumed_add_respects_a_refusal():
    rig = rig_with("put q 10")
    hold(rig, 1, "take q 6")
    hold(rig, 2, "give q 1")
    assert statuses(rig, resume(1)) == ["YES"]
    assert [answer(rig, 3, "take q 4"), answer(rig, 4, "take q 5")] == ["yes", SHORT]
    assert statuses(rig, resume(2)) == ["WORKING"]


def test_a_part_reserves_its_lowest_point_and_counts_its_own_adds():
    rig = rig_with("put q 10")
    assert answer(rig, 1, "take q 8 none") == "yes"
    assert answer(rig, 1, "give q 20", step="t", position=1) == "yes"
    assert answer(rig, 2, "take q 3") == "waits"
    assert answer(rig, 1, "take q 22", step="u", position=2) == "yes"


def test_a_sleeper_commits_although_a_lower_floor_has_overdrawn_its_hold():
    rig = rig_with("put q 3")
    hold(rig, 1, "take q 3")
    assert answer(rig, 2, "take q 3 none") == "yes"
    assert statuses(rig, resume(1)) == ["YES"]
    statuses(rig, commit(2), commit(1, "(resume)", 2))
    assert rig.state == {"q": -3}


@pytest.mark.parametrize(
    ("value", "waiter", "stream"),
    [
        (3, "take q 3", "take q 1"),
        (3, "take q 3 none", "take q 1"),
        (0, "take q 1", "give q 1"),
        (0, "give q 1", "take q 1"),
    ],
)
def test_a_waiter_delays_nobody_until_it_is_overdue(value, waiter, stream):
    rig = rig_with(f"put q {value}")
    usual = answer(rig, 2, stream)
    assert [answer(rig, 1, waiter), answer(rig, 3, stream)] == ["waits", usual]
    assert wounded(rig) == {txn(2)}
    rig.send(rollback(2))
    assert answer(rig, 4, stream) == "waits"
    assert wounded(rig) == {txn(3)}
    assert rig.send(rollback(3))[1][0] == 1


def test_an_overdue_take_lets_a_restock_pass():
    rig = rig_with("put q 3")
    rig.send(prepare(1, "take q 1"), prepare(2, "take q 3"), prepare(3, "take q 1"))
    rig.send(rollback(1))
    assert answer(rig, 4, "give q 9") == "yes"


def wounded(rig):
    return {one.transaction for one in rig.runner.contests.new_wounds({})}


@pytest.mark.parametrize(("value", "status"), [(6, "YES"), (5, "WORKING"), (4, "E_FLOW_FAILED")])
def test_an_undo_checks_a_take_that_has_counted_on_its_add(value, status):
    rig = rig_with(f"put q {value}")
    rig.send(prepare(1, "take q 1 none"))
    rig.send(prepare(2, "give q 5"), prepare(2, "take q 5", step="t", position=1))
    assert statuses(rig, undo(2, "s", position=2))[-1] == status


@pytest.mark.parametrize("restarts", [False, True])
def test_an_undone_take_keeps_its_bound_but_reserves_nothing(restarts):
    rig = rig_with("put q 2")
    assert [answer(rig, one, "take q 1") for one in (1, 2, 3, 4)] == [*["yes"] * 2, *["waits"] * 2]
    assert rig.send(undo(1, "s", position=1))[1:] == []
    assert (3, "yes") in rig.send(undo(2, "s", position=1))
    assert (4, "yes") in rig.send(undo(3, "s", position=1))
    if restarts:
        rig.restart()
    assert answer(rig, 5, "take q 1") == "waits"
    assert (5, "yes") in rig.send(rollback(4))
    rig.send(commit(5))
    assert answer(rig, 6, "take q 1") == "waits"
    assert rig.send(*(commit(one, "(undo)") for one in (1, 2, 3)))[-1] == (6, "yes")
    rig.send(commit(6))
    assert rig.state == {"q": 0}
    rig.assert_nothing_held()


@pytest.mark.parametrize("restarts", [False, True])
def test_an_undo_that_runs_again_after_a_shard_crash_keeps_the_takes_of_later_steps(restarts):
    def steps(epoch):
        new = {"execution": first_execution(epoch)}
        fallback = prepare(1, "take r 1 none", step="t", position=2, **new)
        return prepare(1, "get price", "take q 1", **new), undo(1, "s", position=1, **new), fallback

    rig = rig_with("put q 1", "put r 1", "put price 1")
    rig.send(*steps(1))
    take, undone, fallback = steps(2)
    for command in (take, undone):
        assert statuses(rig, command) == ["YES"]
        if restarts:
            rig.restart()
    assert [answer(rig, 2, "take r 1"), answer(rig, 3, "put price 2")] == ["waits", "waits"]
    assert rig.send(fallback) == [(1, "yes")]
    assert rig.runner.locks.escrow.reserved == {"q": 0, "r": 1}


def test_an_undo_still_reserves_what_an_outer_block_could_return_to():
    rig = rig_with("put q 20")
    steps = {"s": "take q 10", "t": "give q 6", "u": "take q 9"}
    rig.send(*(prepare(1, steps[name], step=name, position=n) for n, name in enumerate(steps)))
    assert rig.runner.locks.escrow.reserved == {"q": 13}
    rig.send(undo(1, "u", position=3))
    assert rig.runner.locks.escrow.reserved == {"q": 10}


@pytest.mark.parametrize("restarts", [False, True])
@pytest.mark.parametrize("returns", ["undo", "give q 3"])
def test_a_take_waits_for_a_hold_that_is_about_to_shrink(returns, restarts):
    rig = rig_with("put q 3")
    hold(rig, 1, "take q 3")
    second = {"position": 1, "execution": 2, "held": 1}
    step = undo(1, "s", **second) if returns == "undo" else prepare(1, returns, step="t", **second)
    assert statuses(rig, resume(1), step) == ["YES", "YES"]
    if restarts:
        rig.restart()
    assert [answer(rig, 2, "take q 3"), answer(rig, 3, "take q 4")] == ["waits", SHORT]
    assert (2, "yes") in rig.send(release(1, 2))


def test_a_waiter_gets_what_a_failed_attempt_had_taken_before_its_provider_call():
    rig = rig_with("put q 1")
    assert [answer(rig, one, "take q 1") for one in (1, 2)] == ["yes", "waits"]
    undone = undo(1, "s", position=1, execution=2, held=1)
    assert (2, SHORT) not in rig.send(release(1, unsettled=("s",)), resume(1), undone)
    assert (2, "yes") in rig.send(commit(1, "(resume)", 2))


@pytest.mark.parametrize(
    ("first", "second", "unsettled", "held"),
    [
        ("take q 10", "give q 6", (), {"q": 4}),
        ("take q 10", "give q 6", ("t",), {"q": 10}),
        ("take q 10", "give q 6", ("s",), {"q": 10}),
        ("take q 10", "give q 6", None, {"q": 10}),
        ("give q 6", "take q 10", ("s",), {"q": 4}),
        ("take q 1", "give q 6", (), {"q": 0}),
        ("put new 1", "del new", (), {}),
        ("give new 1", "del new", (), {}),
        ("put new 1", "del new", ("t",), {"new": 1}),
        ("put q 1", "del q", (), {"q": 1}),
        ("put q 1", "put q 10", (), {"q": 1}),
    ],
)
def test_a_hold_is_what_the_flow_may_yet_remove(first, second, unsettled, held):
    rig = rig_with("put q 10")
    rig.send(prepare(1, first), prepare(1, second, step="t", position=1))
    rig.send(release(1, unsettled=unsettled))
    for _ in range(2):
        assert {one.key: one.amount for one in rig.runner.holds().listed("")} == held
        rig.restart()
    statuses(rig, resume(1), commit(1, "(resume)", 2))
    assert "new" not in rig.state


def test_the_deletion_of_a_key_that_an_entry_ahead_creates_is_held():
    rig = rig_with("put q 1")
    rig.send(chained(1, "put new 1"), chained(2, "del new"))
    rig.send(release(2), commit(1))
    assert rig.runner.holds().amount("new") == 1
