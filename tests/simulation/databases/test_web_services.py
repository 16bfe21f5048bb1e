"""The simulator finds a violation without any one of the rules for web services."""

from itertools import islice

import pytest

from raytx.actors.runtime.databases.protocol.core import DatabaseCore
from raytx.actors.runtime.databases.protocol.sweeper import Sweeper
from raytx.actors.runtime.databases.web.session import EarlyVote
from raytx.testing import Options
from simulation import generated_open
from simulation.databases.lanes import SimulatedDatabase
from simulation.databases.open_web import SimulatedOpenDatabase
from simulation.databases.server import Server
from simulation.databases.web import SimulatedWebDatabase
from simulation.engine.observers.situations import Situation
from simulation.generated import BLOCK, FOCUSED
from simulation.generated_web import simulator
from simulation.planted import instead, sql_before_begun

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


def runs(simulator=simulator, **options):
    for seed in range(SEEDS_MAX):
        chosen = Options(first_example=FOCUSED.start + BLOCK * seed, **SMALL | options)
        yield simulator().run(seed, chosen)


@pytest.mark.parametrize("rule", BUGS)
def test_a_planted_bug_is_found(rule: str) -> None:
    bug, options, words = BUGS[rule]
    with bug:
        run = next(one for one in runs(**options) if one.violation and words in one.violation.text)
    assert simulator().run(run.seed, run.options).violation is None


@pytest.mark.parametrize("workers", [0, 2])
@pytest.mark.parametrize("simulator", [simulator, generated_open.simulator], ids=["call", "open"])
def test_flows_that_give_up_their_lanes_keep_every_guarantee(simulator, workers: int) -> None:
    def has_resumed(run) -> bool:
        assert run.violation is None, (run.seed, run.violation)
        return Situation.READER_RESUMED in run.reached.situations

    found = filter(has_resumed, runs(simulator, **CROWDED | FAULTY, workers=workers))
    assert len(list(islice(found, 2))) == 2


def test_a_deadlock_over_workers_is_found_if_the_service_cannot_see_it(monkeypatch) -> None:
    monkeypatch.setattr(SimulatedOpenDatabase, "_do", SimulatedDatabase._do)
    crowds = runs(generated_open.simulator, transactions=8, spread_ms=0)
    run = next(one for one in crowds if one.violation and "left to a timeout" in one.violation.text)
    monkeypatch.undo()
    assert generated_open.simulator().run(run.seed, run.options).violation is None
