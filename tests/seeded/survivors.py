"""Bugs that break no guarantee, each with the other part of the protocol that masks it.

`python -m tests.seeded.hunt --survivors` verifies that they are harmless. Pairs of them that do
cause harm are listed as seeded bugs.
"""

from __future__ import annotations

from typing import Final

from raytx.actors.runtime.ledger import Action, RowState
from raytx.orchestrator.wire.messages import Kind
from seeded.bugs_of_log import ANY_INPUT
from seeded.patching import Bug, Cell, Edit

_CORE, _PROTOCOL = (
    "raytx.orchestrator.core.coordinator:Coordinator",
    "raytx.orchestrator.core.two_phase_commit:TwoPhaseCommit",
)
_RECOVERY = "raytx.orchestrator.core.recovery:Recovery"
_APPENDER = "raytx.orchestrator.shard.log_append:Appender"

# Each entry is a bug and the reason why it breaks nothing.
SURVIVORS: Final[tuple[tuple[Bug, str], ...]] = (
    (
        Bug(
            "a second decision is proposed",
            "ABORT by deadline or cancel over a COMMIT in flight",
            (
                Edit(
                    "raytx.orchestrator.core.decisions:Decisions.decide_abort",
                    "if txn.deciding is not None or txn.decided is not None:",
                    "if txn.decided is not None:",
                ),
            ),
        ),
        (
            "the log keeps the first decision and answers with it; see 'the shard's own proposal "
            "is obeyed' and 'the second decision wins'"
        ),
    ),
    (
        Bug(
            "the shard obeys its own proposal",
            "the shard obeys what it proposed instead of what the log has stored",
            (
                Edit(
                    f"{_CORE}._on_decided",
                    "self._protocol.decisions.on_decided(txn, result.decided)",
                    "self._protocol.decisions.on_decided(txn, record)",
                ),
            ),
        ),
        (
            "while a decision is on its way no other is proposed, and fenced predecessors store "
            "nothing: the two are equal"
        ),
    ),
    (
        Bug(
            "a running transaction is recovered",
            "a transaction that is open here is recovered a second time",
            (
                Edit(
                    f"{_RECOVERY}.answer",
                    "self.join(txn or self.restore_now(stored), fitting)",
                    "self.join(self.restore_now(stored), fitting)",
                ),
            ),
        ),
        (
            "all messages are idempotent and the log decides once; callers that are forgotten ask "
            "again"
        ),
    ),
    (
        Bug(
            "two ids for one key",
            "a submit does not join the one whose Begun is on its way",
            (
                Edit(
                    f"{_CORE}._submit",
                    "if running is not None:",
                    "if running is not None and running.stage is not _NEW:",
                ),
            ),
        ),
        (
            "keys are unique in the log: the second Begun is answered with the first, and nothing "
            "was sent for it"
        ),
    ),
    (
        Bug(
            "only the first caller gets the outcome",
            "of all callers that wait for one transaction, one gets the outcome",
            (
                Edit(
                    "raytx.orchestrator.core.finishing:Finishing.report_outcome",
                    "for caller in txn.callers:",
                    "for caller in txn.callers[:1]:",
                ),
            ),
        ),
        "callers ask until they get the outcome, and the log knows it",
    ),
    (
        Bug(
            "appends overtake each other",
            "a second append leaves while the outcome of the first is unknown",
            (
                Edit(f"{_APPENDER}.add", "if self._running is None:", "if True:"),
                Edit(f"{_APPENDER}._start", "if self._running is None and", "if"),
            ),
        ),
        (
            "the core asks for a record only when what it follows is durable, so records in flight "
            "do not depend on each other; "
            "an append that was overtaken is dropped and repeated"
        ),
    ),
    (
        Bug(
            "an answer of an earlier attempt counts",
            "transient answers are not matched by attempt",
            (
                Edit(
                    "raytx.orchestrator.core.prepares:Prepares.on_transient",
                    "elif reply.attempt == progress.attempt:",
                    "else:",
                ),
            ),
        ),
        "it only hastens or delays a repeat; votes and acks count whatever their attempt",
    ),
    (
        Bug(
            "a refusal leaves no row",
            "a repeated prepare asks the handler again",
            (
                Edit(
                    "raytx.actors.runtime.batch:BatchRunner._prepare",
                    "return batch.vote(command, ledger.refused(command, result.code, "
                    "result.message, batch.now_ms))",
                    "return ledger.answer(command, Status.NO, result.code, result.message)",
                ),
            ),
        ),
        (
            "a step that refused is rolled back as well, which undoes a late duplicate; see "
            "'refusals and their rollbacks forgotten'"
        ),
    ),
    (
        Bug(
            "a committed row is rolled back",
            "the ledger undoes what is committed if a rollback comes",
            (
                Cell(RowState.COMMITTED, Kind.ROLLBACK, Action.RUN_ROLLBACK),
                Edit(
                    "raytx.actors.runtime.batch:BatchRunner._finish",
                    "assert row.state is RowState.PREPARED, row.state",
                    "",
                ),
            ),
        ),
        (
            "a rollback of a committed transaction is never sent; one that were sent would be a "
            "violation (A)"
        ),
    ),
    (
        Bug(
            "another request is answered from the row",
            "the ledger does not compare fingerprints",
            (
                Edit(
                    "raytx.actors.runtime.ledger:decide",
                    "if repeats and row.fingerprint != fingerprint_of(command.operation, "
                    "command.request):",
                    "if False:",
                ),
            ),
        ),
        (
            "requests are pure functions of the pinned input and the stored votes, so they do not "
            "differ; unit tests cover the rest"
        ),
    ),
    (
        Bug(
            "prepared rows are purged",
            "the purge removes prepared rows too",
            (
                Edit(
                    "raytx.orchestrator.storage.memory.service_tables:MemoryServiceTables.purge",
                    "if row[_STATE] not in OPEN_STATES",
                    "",
                ),
            ),
            "trip",
        ),
        (
            "a transaction with a prepared row is open, so it holds the watermark back or is "
            "exempt; see 'exempt rows are purged'"
        ),
    ),
    (
        Bug(
            "the log accepts another input for a key",
            "the log does not compare fingerprints",
            (ANY_INPUT,),
        ),
        "the shard compares again before it answers; see 'fingerprint ignored at the log'",
    ),
    (
        Bug(
            "the log opens without a sync",
            "answers use what an earlier process wrote and did not sync",
            (
                Edit(
                    "raytx.orchestrator.storage.memory.tables:MemoryTables.__init__",
                    "journal.commit(",
                    'self.name != "log" and journal.commit(',
                ),
            ),
        ),
        (
            "every append and every takeover syncs what was written before it. Only reads do not, "
            "and callers in the simulator look nothing up. For SQLite, the tests of the "
            "simulated disk cover it"
        ),
    ),
    (
        Bug(
            "a superseded log answers reads",
            "a replaced process answers from memory, not from the file",
            (
                Edit(
                    "raytx.testing.simulation.log:SimulatedLog.read_log",
                    "cluster.log_epoch == tables.epoch",
                    "True",
                ),
            ),
        ),
        (
            "a shard reads the log only about transactions that are not open in it; it resumes an "
            "older state all the same"
        ),
    ),
    (
        Bug(
            "a participant in doubt asks only once",
            "a participant asks only once about a prepared step",
            (
                Edit(
                    "raytx.actors.runtime.in_doubt:InDoubtTracker.due",
                    "self._asked[key] = (times, now_ms",
                    "self._asked[key] = (times, (1 << 60)",
                ),
            ),
        ),
        (
            "the shard repeats commits and rollbacks until acknowledged and recovers all that is "
            "open: asking only makes it faster"
        ),
    ),
)
