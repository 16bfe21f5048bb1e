"""Checks what a committed flow may assume about the SQL steps that left nothing in the database.

A refused or undone step releases its row locks, so it has no place in the serial order. Its answer
must still come from the database transaction that commits, and not from an earlier execution.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Collection, Iterable, Iterator

from raytx.checkers.serial_replay import got_no_vote
from raytx.orchestrator.core.recovery.receipt_checks import CHECK_STEP
from raytx.wire.messages import Kind, Reply, Status
from raytx.wire.records import Decided, Decision
from raytx.wire.step_names import seal_name


class SqlAnswers:
    """Remembers the votes of the services that have databases of their own."""

    def __init__(self) -> None:
        self._given: defaultdict[str, set[tuple[int, str, str, bytes]]] = defaultdict(set)
        # The transactions for which a new shard has found a receipt, in place of a seal's answer.
        self._found: set[str] = set()

    def note(self, reply: Reply) -> None:
        if reply.kind is Kind.PREPARE and reply.status in (Status.YES, Status.NO):
            vote = reply.execution, reply.step, reply.code, reply.result
            self._given[reply.transaction].add(vote)
            if reply.step.startswith(CHECK_STEP) and reply.result:
                self._found.add(reply.transaction)

    def stale(self, decisions: Iterable[Decided], databases: Collection[str]) -> Iterator[str]:
        for decided in decisions:
            # A restored cluster has not seen the votes of the commits in its backup.
            given = self._given.get(decided.transaction)
            end = decided.flow
            if not (given and end and decided.decision is Decision.COMMIT):
                continue
            names = {step.name for step in end.locking if step.service in databases}
            if decided.transaction in self._found:
                names -= {seal_name(service) for service in databases}
            for answer in end.answers:
                vote = decided.execution, answer.step, answer.code, answer.result
                if answer.step in names and not got_no_vote(answer) and vote not in given:
                    yield f"{decided.transaction} commits on a stale answer to {answer.step}"
