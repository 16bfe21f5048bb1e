"""The seals of a service with `commits_last`, whose ordinary commit decides a flow; no I/O.

Such a seal stores the flow's decision in its receipt. A failed COMMIT is no answer, because it may
still take effect. Every answer but a plain success therefore follows a `jobs.FenceOff`, after which
the execution has either committed or never can. A new shard gets its answers in the same way, even
from a service that has since lost the attribute.
"""

from __future__ import annotations

from dataclasses import dataclass, field
from functools import partial
from typing import Protocol

from raytx.actors.runtime.databases.protocol import jobs
from raytx.actors.runtime.databases.protocol.direct_calls import SharedCore
from raytx.actors.runtime.databases.protocol.entries import SqlEntry, decision_in
from raytx.actors.runtime.databases.protocol.jobs import Failure, FailureCause, Receipt, Vote
from raytx.actors.runtime.steps.work import Work
from raytx.orchestrator.errors import ErrorCode
from raytx.orchestrator.wire.messages import FENCE, NO_FIELDS, Command, Status


class DecidingCore(SharedCore, Protocol):
    """The parts of `DatabaseCore` that the last commits need."""

    entries: dict[str, SqlEntry]
    votes: dict[Vote, int]

    def end_before(self, transaction: str, execution: int) -> None: ...

    def fail(self, entry: SqlEntry, failure: Failure) -> None: ...

    def rerun(self, work: Work, failure: Failure) -> None: ...


@dataclass(eq=False)
class _Question:
    """A running `jobs.FenceOff`. `failure` is that of the seal which has caused it."""

    failure: Failure | None
    is_replay: bool
    # The latest message of each shard that awaits the answer.
    works: dict[str, Work] = field(default_factory=dict)


@dataclass(eq=False)
class LastCommits:
    _core: DecidingCore
    _questions: dict[Vote, _Question] = field(default_factory=dict)

    def has_transaction(self, seal: Command) -> bool:
        """Whether the database transaction that a seal names is still the service's."""
        entry = self._core.entries.get(seal.transaction)
        return entry is not None and entry.ticket == seal.ticket

    def commit(self, entry: SqlEntry, receipt: Receipt) -> None:
        core = self._core
        if problem := core.problem():
            # No COMMIT has been sent, so the flow need not wait until the database is back.
            core.fail(entry, Failure(FailureCause.UNREACHABLE, *problem))
            return
        # The log does not stop a replaced shard here, so its receipt must lose against a later one.
        replaces = None if _is_later(entry.receipt, receipt) else entry.receipt
        entry.is_committing = True
        seal = jobs.Seal(receipt, replaces, commits=True)
        core.start(entry, seal, partial(self._on_committed, receipt.number))

    def on_failure(self, entry: SqlEntry, failure: Failure) -> None:
        """Find out whether a COMMIT has taken effect after all."""
        seal = entry.works[len(entry.answers)]
        self._core.drop(entry)
        self.ask(seal, failure, is_replay=entry.past is not None)

    def answer_new_shard(self, work: Work) -> None:
        """A vote from before the attribute was set would block the tombstone.

        The shard then hears of the vote. If it asks again with a request, the vote is rolled back.
        """
        core = self._core
        command = work.command
        if command.request:
            core.end_before(command.transaction, command.execution + 1)
        elif any(vote.transaction == command.transaction for vote in core.votes):
            core.reply(work, Status.YES, has_locks=True)
            return
        self.ask(work)

    def ask(self, work: Work, failure: Failure | None = None, *, is_replay: bool = False) -> None:
        """Answer from the receipt, and make that answer final."""
        core = self._core
        up_to = Vote(work.command.transaction, work.command.execution)
        if problem := core.problem():
            core.reply(work, Status.NOT_SERVING, *problem)
            return
        if up_to in self._questions:
            core.reply(work, Status.WORKING)
        else:
            self._questions[up_to] = _Question(failure, is_replay)
            core.start_common(jobs.FenceOff(up_to), partial(self._on_fenced, up_to, core.mark))
        self._questions[up_to].works[work.peer] = work

    def _on_committed(self, number: int, entry: SqlEntry, has_callbacks: bool | None) -> None:  # noqa: FBT001 - the job's result
        """The entry stays for the shard's commit message only if that has callbacks to run."""
        core = self._core
        core.mark = max(core.mark, number)
        seal = entry.note_answer(jobs.Answer(NO_FIELDS))
        core.reply(seal, Status.YES, result=NO_FIELDS, has_locks=bool(has_callbacks))
        if not has_callbacks:
            core.drop(entry)

    def _on_fenced(self, up_to: Vote, mark_before: int, found: jobs.Began | Failure) -> None:
        core = self._core
        question = self._questions.pop(up_to)
        if isinstance(found, Failure):
            for work in question.works.values():
                core.reply(work, Status.NOT_SERVING, ErrorCode.UNAVAILABLE, found.message)
            return
        core.note_top(found.top, mark_before)
        if found.receipt is not None:
            core.mark = max(core.mark, found.receipt.number)
        for work in question.works.values():
            self._answer(work, question, found.receipt)

    def _answer(self, work: Work, question: _Question, receipt: Receipt | None) -> None:
        core = self._core
        command = work.command
        failure = question.failure
        if problem := core.problem():
            # The database may have lost this very receipt.
            core.reply(work, Status.NOT_SERVING, *problem)
        elif command.operation == FENCE:
            core.reply(work, Status.YES, result=decision_in(receipt))
        elif receipt is not None and receipt.execution == command.execution:
            core.reply(work, Status.YES, result=NO_FIELDS)
        elif failure is None:
            core.reply(work, Status.DOUBTED)
        elif failure.cause is FailureCause.MISFIT:
            core.reply(
                work, Status.NO, failure.code, failure.message, has_committed=question.is_replay
            )
        else:
            core.rerun(work, failure)


def _is_later(old: Receipt | None, new: Receipt) -> bool:
    """Whether an order's receipt was left by a shard that came after the sender of the new one."""
    return old is not None and old.execution >= new.execution and old.transaction >= new.transaction
