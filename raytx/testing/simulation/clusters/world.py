"""The clock, the random faults and the history that all parts of a simulated cluster share.

Nothing runs concurrently and nothing waits: events happen one at a time in the order of simulated
time, so the same seed and options always give the same run.
"""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections import Counter
from collections.abc import Mapping
from typing import NoReturn

from raytx.orchestrator.application.app import App
from raytx.orchestrator.definitions.saga import Saga
from raytx.orchestrator.storage.memory.log_tables import LogContents
from raytx.orchestrator.wire.messages import Kind, OutcomeMessage, OutcomeStatus
from raytx.orchestrator.wire.records import Decided, Decision, StoredTransaction
from raytx.testing.simulation.checks.calm_phase import CalmPhase, Deadlocks
from raytx.testing.simulation.checks.guarantees import Guarantee
from raytx.testing.simulation.checks.speculation import Speculation
from raytx.testing.simulation.checks.sql_answers import SqlAnswers
from raytx.testing.simulation.clusters.horizon import Horizon
from raytx.testing.simulation.clusters.seeded_random import SeededRandom
from raytx.testing.simulation.exploration.failure_coverage import FailureCoverage
from raytx.testing.simulation.exploration.situations import Reached, Situation
from raytx.testing.simulation.fault_options import Options
from raytx.testing.simulation.outside import Outside
from raytx.testing.simulation.stores.erasures import Erasures
from raytx.testing.simulation.workload import Answer, Signal, Submit, TimedSnapshot

WALL_MS = 1_700_000_000_000
# Limit the number of recorded errors, because an exception's message may differ on every attempt.
MISTAKES_MAX = 8


class Crashed(BaseException):
    """The simulated process that is running has been killed.

    This class does not derive from `Exception`, so that no `except` clause in the product catches
    it.
    """


class ViolationError(Exception):
    """A guarantee was broken. docs/contributing/verification.md explains each guarantee."""

    def __init__(self, guarantee: str, text: str) -> None:
        super().__init__(f"{guarantee}: {text}")
        self.guarantee = guarantee
        self.text = text


class World(ABC):
    """The part of a cluster that the stores and the checks depend on.

    The subclass `Network` adds the processes.
    """

    now_ms = 0
    jumped_ms = 0
    # How far faults have set the wall clock back.
    set_back_ms = 0
    # The run's id, which changes whenever the whole deployment is restarted.
    run = "run-1"
    # Whether the cluster was started from a backup.
    is_restored = False
    # Whether random faults may happen.
    faulty = False
    # Whether crash points are counted, and processes may crash there.
    watched = False
    # Whether power fails with a crash, so that unsynced data is lost.
    power_fails = False
    # The epoch of the process that most recently opened the log's store.
    log_epoch = 0
    # The defect, if any, in the release that shards currently load; see `Options.bad_release`.
    bad_release = ""
    # The number of migrations that reloads have deployed.
    migrations = 0
    # This is set only during a phase without faults.
    calm: CalmPhase | None = None

    def __init__(
        self, app: App, options: Options, rng: SeededRandom, decisions: Mapping[str, Decided]
    ) -> None:
        self.app = app
        self.options = options
        self.rng = rng
        self.sagas: Mapping[tuple[str, int], Saga] = {
            (saga.name, saga.version): saga for saga in app.sagas
        }
        self.decisions = dict(decisions)
        # The holds that the services have had; see `Replayed.holds`.
        self.seen_holds: dict[tuple[str, int, str], dict[str, int]] = {}
        # For each decided transaction, a log position from before its decision.
        self.undecided_at: dict[str, int] = {}
        # The last known state of each ended transaction, kept because the log may purge it.
        self.ended: dict[str, StoredTransaction] = {}
        self.submits: list[Submit] = []
        # The requests that services have received, in the order of their first arrival.
        self.requests: dict[bytes, None] = {}
        self.answers: list[Answer] = []
        # The transactions whose cancel was answered with ABORTED.
        self.withdrawn: set[str] = set()
        # Each event that was sent, with its refusal code, or "" if it was accepted.
        self.signals: list[tuple[Signal, str]] = []
        self.snapshots: list[TimedSnapshot] = []
        # The result of each compensating step that has voted yes, by transaction and step.
        self.prepared_results: dict[str, dict[str, bytes]] = {}
        self.sql_answers = SqlAnswers()
        # The number of comparisons by the serial replay, by kind.
        self.replayed: Counter[str] = Counter()
        # The epoch and shard that got the last reply, by service and partition.
        self.last_replies: dict[tuple[str, int], tuple[int, str]] = {}
        # Steps that any shard has ever parked, durably or not.
        self.parked: set[tuple[str, str]] = set()
        # The code of each refused start or signal that the simulator has resolved, by step.
        self.resolved_sends: dict[tuple[str, str], str] = {}
        # The commits and rollbacks that were answered with APPLIED: by transaction, the kind of
        # message for each service and step.
        self.applied: dict[str, dict[tuple[str, str], Kind]] = {}
        # Services that have replied to a command.
        self.worked: set[str] = set()
        self.trace: list[tuple[int, str, str]] = []
        # Errors of the app's code, each with the length of the trace when it first occurred.
        self.mistakes: dict[str, int] = {}
        self.deadlocks = Deadlocks()
        self.outside = Outside()
        self.erasures = Erasures()
        self.speculation = Speculation()
        self.horizon = Horizon()
        self.reached = Reached()
        self.coverage = FailureCoverage(self.decisions, self.answers, self.served_log)

    @abstractmethod
    def served_log(self) -> LogContents | None:
        """Return the log as its current process sees it, or None if no log process is serving."""

    @abstractmethod
    def point(self, when: str, what: str) -> None:
        """Pass a point where the running process may crash, if the cluster is `watched`."""

    def reach(self, situation: Situation) -> None:
        """Count an occurrence of a rare situation."""
        self.reached.situations[situation] += 1

    def decided(self, transaction: str, decided: Decided) -> None:
        """Record a durable decision, and check that it contradicts no earlier decision."""
        known = self.decisions.setdefault(transaction, decided)
        if known.decision is not decided.decision:
            self.violation(
                Guarantee.DECIDED,
                f"{transaction} was decided {known.decision.name}, then {decided.decision.name}",
            )

    def check_outcome(self, outcome: OutcomeMessage) -> None:
        """Check that an outcome reports the durable decision."""
        decided = self.decisions.get(outcome.transaction)
        committed = outcome.status is OutcomeStatus.COMMITTED
        if decided is None or (decided.decision is Decision.COMMIT) is not committed:
            self.violation(
                Guarantee.KEPT,
                f"a caller gets {outcome.status.name} of {outcome.transaction}, but the durable "
                f"decision is {decided.decision.name if decided else 'missing'}",
            )

    def record_answer(self, answer: Answer) -> None:
        outcome = answer.outcome
        self.note("answered", f"{answer.key} {outcome.status.name} {outcome.code}")
        self.coverage.caller_answered(answer)
        self.answers.append(answer)

    def note_mistake(self, text: str) -> None:
        """Keep an error from the app's code, so that it can be reported with any later failure."""
        if len(self.mistakes) < MISTAKES_MAX:
            self.mistakes.setdefault(text, len(self.trace))

    def violation(self, guarantee: Guarantee, text: str) -> NoReturn:
        """End the run by raising `ViolationError`."""
        self.note("VIOLATION", f"{guarantee}: {text}")
        raise ViolationError(guarantee, text)

    def note(self, what: str, who: str) -> None:
        self.trace.append((self.now_ms, what, who))
