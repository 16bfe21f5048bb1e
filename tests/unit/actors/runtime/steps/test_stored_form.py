"""A flow's changes are stored once, however many parts, resumes and undos follow."""

from unit.actors.runtime.locking.locking_stories import hold, release, resume, statuses, undo
from unit.actors.scripted_services import commit, prepare

SIZE = 10_000


def next_part(rig, part, line):
    step = prepare(1, line, step=f"s{part}", execution=part, held=part - 1, position=1)
    return statuses(rig, resume(1, part, part - 1), step)[1]


def stored(rig):
    return {columns[4] for columns in rig.store.tables.lock_rows()}


def test_a_part_rewrites_no_older_part_and_everything_survives_a_restart(any_rig):
    rig = any_rig
    hold(rig, 1, f"fill k1 {SIZE}")
    for part in range(2, 8):
        before = stored(rig)
        assert next_part(rig, part, f"fill k{part} {SIZE}") == "YES"
        assert sum(map(len, stored(rig) - before)) < 1.2 * SIZE
        rig.restart()
        rig.send(release(1, part, None))
        assert sum(map(len, stored(rig) - before)) < 2.2 * SIZE
    before = stored(rig)
    assert statuses(rig, resume(1, 8, 7), undo(1, "s3", position=1, execution=8)) == ["YES"] * 2
    assert sum(map(len, stored(rig) - before)) < SIZE / 10
    rig.restart()
    rig.send(commit(1, "(resume)", 8))
    assert rig.state == {f"k{part}": "x" * SIZE for part in (1, 2, 4, 5, 6, 7)}
    rig.assert_nothing_held()


def test_only_the_step_that_would_overfill_a_hold_is_refused(rig, monkeypatch):
    monkeypatch.setattr("raytx.actors.runtime.locking.keys_used.HOLD_BYTES_MAX", 2.5 * SIZE)
    hold(rig, 1, f"fill k1 {SIZE}")
    assert next_part(rig, 2, f"fill k2 {SIZE}") == "YES"
    rig.send(release(1, 2))
    step = prepare(1, f"fill k3 {SIZE}", step="s3", execution=3, held=2, position=1)
    assert sorted(statuses(rig, resume(1, 3, 2), step)) == ["E_TOO_LARGE", "YES"]
    rig.send(commit(1, "(resume)", 3))
    assert list(rig.state) == ["k1", "k2"]


def test_a_hold_that_an_earlier_release_stored_in_one_row_loses_no_part(rig, monkeypatch):
    with monkeypatch.context() as old:
        old.setattr("raytx.actors.runtime.locking.built_in_steps.split", lambda hold: [hold])
        hold(rig, 1, "give q 1")
        next_part(rig, 2, "give q 20")
        rig.send(release(1, 2, None))
    next_part(rig, 3, "give q 300")
    rig.send(release(1, 3))
    rig.restart()
    statuses(rig, resume(1, 4, 3), commit(1, "(resume)", 4))
    assert rig.state == {"q": 321}
    rig.assert_nothing_held()


def test_a_resume_that_was_loaded_from_the_store_can_run_again(rig):
    hold(rig, 1, "give q 1")
    statuses(rig, resume(1), prepare(2, "put a 1"))
    rig.restart()
    step = prepare(1, "get a", step="t", execution=2, held=1, position=1)
    assert set(statuses(rig, step)) == {"WORKING"}
    assert statuses(rig, commit(2)) == ["ACK", "YES", "YES"]
