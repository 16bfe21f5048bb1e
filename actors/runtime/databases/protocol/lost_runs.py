"""Keeps an order from committing twice after a restore or failover of the log.

The database then has the receipt of a run that the log has lost. If the order runs again, its steps
are answered from that receipt and no handler is called. Any difference from that run is refused.
"""

from __future__ import annotations

from dataclasses import dataclass
from functools import partial
from typing import Protocol

import msgspec

from raytx.actors.runtime.databases.protocol import jobs
from raytx.actors.runtime.databases.protocol.barriers import evidence_in, is_barrier, owner_of
from raytx.actors.runtime.databases.protocol.direct_calls import SharedCore
from raytx.actors.runtime.databases.protocol.entries import SqlEntry
from raytx.actors.runtime.databases.protocol.jobs import Answer, Failure, FailureCause, Receipt
from raytx.actors.runtime.steps.work import Work
from raytx.errors import ErrorCode
from raytx.wire.messages import Command, Status
from raytx.wire.receipt_names import CommittedVote, OrderName


class ReplayingCore(SharedCore, Protocol):
    """The parts of `DatabaseCore` that `LostRuns` needs."""

    outage: str

    def answer(self, entry: SqlEntry, answer: Answer | None) -> None: ...

    def fail(self, entry: SqlEntry, failure: Failure) -> None: ...


@dataclass(eq=False)
class LostRuns:
    _core: ReplayingCore

    def check_receipt(self, work: Work) -> None:
        """Look for an order's receipt, or commit the vote that another receipt has proven."""
        command = work.command
        job: jobs.Job = jobs.FindReceipt(command.sql.order)
        if command.request:
            proven = msgspec.msgpack.decode(command.request, type=CommittedVote)
            job = jobs.Finish(proven.transaction, commit=proven.execution)
        problem = self._core.problem() if self._core.outage else None
        if problem:
            self._core.reply(work, Status.NOT_SERVING, *problem)
        else:
            self._core.start_common(job, partial(self._on_checked, work))

    def _on_checked(self, work: Work, found: Receipt | jobs.Finished | Failure | None) -> None:
        if isinstance(found, Failure):
            self._core.reply(work, Status.NOT_SERVING, found.code, found.message)
            return
        if isinstance(found, jobs.Finished) and found.number:
            # The proven vote has now committed here too, so a retry must not bypass this database.
            self._core.mark = max(self._core.mark, found.number)
            self._core.reply(work, Status.YES, result=work.command.request)
            return
        vote = evidence_in(found if isinstance(found, Receipt) else None, work.command)
        self._core.reply(work, Status.YES, result=msgspec.msgpack.encode(vote))

    def on_receipt(self, entry: SqlEntry, receipt: Receipt) -> None:
        """Let the receipt that `Begin` has found answer the steps, if a lost run has left it."""
        core = self._core
        watermark_ms = core.retention.watermark_ms
        if core.lost_period.proves(
            owner_of(receipt), entry.transaction, watermark_ms, receipt.sealed_ms
        ):
            self._replay(entry, receipt)

    def answer_step(self, entry: SqlEntry, command: Command) -> None:
        if answer := entry.recorded_answer(command):
            self._core.answer(entry, answer)
        else:
            self.refuse_second_commit(entry, f"a different request for {command.step!r}")

    def _replay(self, entry: SqlEntry, receipt: Receipt) -> None:
        if is_barrier(receipt):
            # An operator's retry runs the steps, of which no receipt has any answers.
            if not _is_released(entry.messages[len(entry.answers)].command):
                self._refuse_after_barrier(entry, receipt)
            return
        if entry.answers:
            # The receipt has appeared since the entry was suspended, and must answer every step.
            self._core.fail(
                entry, Failure(FailureCause.CONFLICT, code="", message="the order has a receipt")
            )
            return
        entry.replay(receipt)
        command = entry.messages[0].command
        if not receipt.steps:
            self.refuse_second_commit(entry, "answers that it no longer has")
        # An operator's retry accepts another input, if it leads to the same requests.
        elif not (
            _is_released(command) or entry.repeats_input(OrderName.decode(command.sql.order))
        ):
            self.refuse_second_commit(entry, "a different input")

    def _refuse_after_barrier(self, entry: SqlEntry, barrier: Receipt) -> None:
        entry.receipt = barrier._replace(transaction=owner_of(barrier))
        entry.recorded_steps = {}
        self.refuse_second_commit(entry, "prepare_ steps")

    def refuse_second_commit(self, entry: SqlEntry, difference: str) -> None:
        assert entry.receipt is not None
        message = (
            f"the database of {self._core.service!r} has already committed this order, as "
            f"transaction {entry.receipt.transaction} and with {difference}"
        )
        self._core.fail(entry, Failure(FailureCause.MISFIT, ErrorCode.FAILOVER, message))


def _is_released(command: Command) -> bool:
    """Whether an operator has let the order run. No order in doubt runs without that."""
    return command.retried or command.sql.is_in_doubt
