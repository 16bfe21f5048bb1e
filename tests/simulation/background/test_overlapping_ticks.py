"""A schedule can skip or queue its ticks while the previous tick's transaction is open."""

from datetime import timedelta
from itertools import pairwise

import pytest

from raytx import App, DefiniteError, Flow, Tx
from simulation.club import Entry, ledger
from simulation.club_cluster import driven
from simulation.scheduled_apps import HOUR, NOON, schedule_of


async def take_long(tx: Tx, _entry: Entry) -> None:
    await tx.sleep(timedelta(seconds=150))


@pytest.mark.parametrize(
    ("overlap", "missed", "minutes"),
    [
        ("allow", "all", [1, 2, 3, 4, 5, 6]),
        ("skip", "all", [1, 4]),
        ("queue", "all", [1, 2, 3]),
        ("queue", "last", [1, 3, 6]),
    ],
)
def test_a_tick_can_give_way_to_the_previous_one_across_crashes(overlap, missed, minutes) -> None:
    slow = Flow(name="slow", input=Entry, run=take_long, services=[])
    schedule = schedule_of("* * * * *", saga=slow, overlap=overlap, missed=missed)
    app = App(services=[ledger], flows=[slow], schedules=[schedule])
    with driven(app, NOON + timedelta(seconds=1), NOON + HOUR) as cluster:
        for role in ("shard-0", "log", "shard-1"):
            cluster.run_for(130_000)
            cluster.kill(role, power=True)
        begun = cluster.begun("slow")
        assert [int(one.key[-6:-4]) for one in begun] == minutes
        for earlier, later in pairwise(begun if overlap != "allow" else ()):
            assert 0 < cluster.stored(earlier.key).ended_ms <= later.began_ms


def test_missed_ticks_run_in_turn_and_only_those_that_overlap_them_are_skipped() -> None:
    slow = Flow(name="slow", input=Entry, run=take_long, services=[])
    schedule = schedule_of("* * * * *", saga=slow, overlap="skip")
    app = App(services=[ledger], flows=[slow], schedules=[schedule])
    with driven(app, NOON + timedelta(seconds=1), NOON + HOUR) as cluster:
        cluster.run_for()
        cluster.restart(after=timedelta(minutes=2))
        cluster.run_for(380_000)
        assert [int(one.key[-6:-4]) for one in cluster.begun("slow")] == [1, 2, 8]


def test_an_unknown_overlap_is_refused() -> None:
    with pytest.raises(DefiniteError, match='`overlap` must be "allow", "skip" or "queue"'):
        schedule_of(overlap="buffer")
