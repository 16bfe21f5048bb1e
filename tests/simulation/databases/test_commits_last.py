"""The simulator finds each way in which a database that commits last could break a promise."""

from unittest.mock import patch

import pytest

from raytx.actors.runtime.databases.protocol import last_commits
from raytx.actors.runtime.databases.protocol.last_commits import LastCommits
from raytx.actors.runtime.databases.protocol.tombstones import after_fence, is_tombstone
from raytx.orchestrator.core.commit.decisions import Decisions
from raytx.orchestrator.core.flows.run import FlowRun
from raytx.orchestrator.core.recovery import in_doubt
from raytx.testing import Options
from simulation.databases import lanes
from simulation.databases.server import Contents, Server
from simulation.generated import BLOCK, FOCUSED
from simulation.generated_last import simulator
from simulation.planted import instead
from simulation.seed_search import find_bug, fixed_draws

SMALL = {"transactions": 3, "delay_ms": 10, "phase_ms": 500, "ticks": False}
ERRORS = {"database_errors": 0.1}


def run(seed, options):
    return simulator().run(seed, Options(first_example=FOCUSED.start + BLOCK * seed, **options))


def _without_other_votes(real):
    real()
    return []


def _impatiently(real, txn, verdict):
    if txn.delegated is not None:
        txn.withdraw_proposal()
    real(txn, verdict)


def _as_a_rollback(real, entry, failure):
    core = real.__self__._core
    core.drop(entry)
    core.rerun(entry.messages[len(entry.answers)], failure)


def _unless_tombstone(real, row):
    if not is_tombstone(row):
        real(row)


def _only_once(row, up_to):
    return row or after_fence(None, up_to)


def _losing_the_last_commit(real, until_ms):
    server = real.__self__
    contents = server.contents
    if contents.commits and contents.commits[-1].vote in server.decided:
        commit = contents.commits.pop()
        contents.receipts.pop(commit.receipt.identity, None)
        for savepoint in reversed(commit.savepoints):
            contents.rows |= savepoint.locked
    real(until_ms)


# Each bug has the words of its finding, and the faults that reveal it.
BUGS = {
    "commits before the other votes": (
        instead(FlowRun, "_add_seals", _without_other_votes),
        "has no vote",
        {},
    ),
    "never raises a tombstone": (
        patch.object(lanes, "after_fence", _only_once),
        "the database of north",
        {"database_errors": 0.2},
    ),
    "replaces the receipt of a later execution": (
        patch.object(last_commits, "_is_later", lambda *_: False),
        "although the log has decided",
        {"zombies": 3},
    ),
    "goes on without asking": (
        patch.object(in_doubt, "deciders_of", lambda *_: []),
        "differs from the log",
        {"kills": 3, "crash": 0.02, "cancel": 0.3},
    ),
    "does not sync its commit": (
        instead(Server, "crash", _losing_the_last_commit),
        "differs from the log",
        {"database_faults": 3},
    ),
    "keeps a tombstone forever": (
        patch.object(lanes, "gives_way", lambda *_: False),
        "keeps refusing",
        ERRORS,
    ),
}


# These bugs show if a cancel arrives while the COMMIT has the given fault.
RACES = {
    "aborts before the answer": (
        instead(Decisions, "propose_abort", _impatiently),
        "what another database has committed",
        "slow result",
    ),
    "takes a failed commit for a rollback": (
        instead(LastCommits, "on_failure", _as_a_rollback),
        "although the log has decided",
        "late",
    ),
    "stores no tombstone": (
        instead(Contents, "store", _unless_tombstone),
        "although the log has decided",
        "late",
    ),
}


@pytest.mark.parametrize("name", RACES)
def test_a_planted_race_with_a_cancel_is_found(name, monkeypatch):
    bug, words, fault = RACES[name]
    monkeypatch.setattr(lanes, "_FAULTS", [fault])
    with fixed_draws(highest=["cancelled", "how database Seal"]):
        find_bug(bug, lambda seed: run(seed, SMALL | ERRORS | {"cancel": 1.0}), words)


@pytest.mark.parametrize("name", BUGS)
def test_a_planted_bug_is_found(name):
    bug, words, faults = BUGS[name]
    find_bug(bug, lambda seed: run(seed, SMALL | faults), words)
