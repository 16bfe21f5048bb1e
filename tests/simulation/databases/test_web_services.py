"""The simulator finds a violation without any one of the rules for web services."""

from itertools import islice
from unittest.mock import patch

import pytest

from raytx.actors.runtime.databases.protocol.core import DatabaseCore
from raytx.actors.runtime.databases.protocol.sweeper import Sweeper
from raytx.actors.runtime.databases.web.session import EarlyVote
from raytx.testing import Options
from raytx.testing.simulation.schedule import Run
from samples import sample
from simulation import generated_open
from simulation.databases.lanes import SimulatedDatabase
from simulation.databases.open_web import SimulatedOpenDatabase
from simulation.databases.server import Server
from simulation.databases.web import SimulatedWebDatabase
from simulation.engine.observers.situations import Situation
from simulation.generated import BLOCK, FOCUSED
from simulation.generated_web import simulator
from simulation.planted import instead, sql_before_begun
from simulation.seed_search import Schedules, find_bug

SEEDS_MAX = 300
SMALL = {"transactions": 3, "delay_ms": 10, "phase_ms": 500, "ticks": False}
FAULTY = {"database_errors": 0.1}
CROWDED = {"transactions": 6, "connections_max": 1}


def _by_tickets(real):
    return {blocker: entry for blocker, entry in real().items() if isinstance(blocker, int)}


# Each rule has the bug that removes it, the options, and words from the violation.
BUGS = {
    "undo": (instead(Server, "withdraw"), {}, "left to a timeout"),
    "one_write": (instead(EarlyVote, "check_may_send"), {}, "left to a timeout"),
    "wounds": (instead(Sweeper, "_owners", _by_tickets), {}, "left to a timeout"),
    "occupy": (
        instead(SimulatedWebDatabase, "_occupy", lambda _, db, seal, done: done(None)),
        FAULTY,
        "neither the prepared",
    ),
    "resume": (instead(SimulatedDatabase, "_resumed_reads", lambda *_: []), CROWDED, "differs"),
    "sweep": (instead(Sweeper, "_note_votes"), FAULTY, "in its database"),
    "begun": (sql_before_begun(), {"slow_disk_ms": 400}, "Begun is not durable"),
    "proof": (
        instead(DatabaseCore, "_acknowledge", lambda real, work, **_: real(work, is_missing=False)),
        {"database_restores": 1},
        "never committed",
    ),
}


def schedules(simulator=simulator, **options) -> Schedules:
    def run(seed: int) -> Run:
        chosen = Options(first_example=FOCUSED.start + BLOCK * seed, **SMALL | options)
        return simulator().run(seed, chosen)

    return run


@pytest.mark.parametrize("rule", BUGS)
def test_a_planted_bug_is_found(rule: str) -> None:
    bug, options, words = BUGS[rule]
    find_bug(bug, schedules(**options), words)


@pytest.mark.parametrize("workers", [0, 2])
@pytest.mark.parametrize("simulator", [simulator, generated_open.simulator], ids=["call", "open"])
def test_flows_that_give_up_their_lanes_keep_every_guarantee(simulator, workers: int) -> None:
    def has_resumed(run) -> bool:
        assert run.violation is None, (run.seed, run.violation)
        return Situation.READER_RESUMED in run.reached.situations

    runs = map(schedules(simulator, **CROWDED | FAULTY, workers=workers), range(SEEDS_MAX))
    found = filter(has_resumed, runs)
    count = sample(1, long=2)
    assert len(list(islice(found, count))) == count


def test_a_deadlock_over_workers_is_found_if_the_service_cannot_see_it() -> None:
    bug = patch.object(SimulatedOpenDatabase, "_do", SimulatedDatabase._do)
    crowds = schedules(generated_open.simulator, transactions=8, spread_ms=0)
    find_bug(bug, crowds, "left to a timeout")
