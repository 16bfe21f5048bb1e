"""Checks that a service doubts a waiting step whose request rests on a vote that is now void.

Such a step may see half of another transaction. That does harm only if the voided result changes
and the handler notices, so this check reports the missing time limit itself.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping

from raytx.actors.runtime.steps.locks import Entry
from raytx.orchestrator.core.state.transaction import Transaction
from raytx.wire.messages import Command, Kind

# raytx trusts a transaction that keeps restarting, so that a slow or failing handler can end.
RESTARTS_CHECKED_MAX = 16


class Speculation:
    """Follows the tickets of votes. A service gives an entry a higher ticket when it voids it."""

    def __init__(self) -> None:
        # The ticket of each service's vote when a request was built, by execution and step.
        self._built_on: dict[tuple[str, int, str], dict[str, int]] = {}
        self._latest: dict[tuple[str, int, str], int] = {}

    def built(self, commands: Iterable[Command], transactions: Mapping[str, Transaction]) -> None:
        for command in commands:
            txn = transactions.get(command.transaction) if command.kind is Kind.PREPARE else None
            if txn and txn.execution and txn.execution.number == command.execution:
                voted = (progress for progress in txn.execution.sent if progress.has_voted)
                tickets = {progress.step.service: progress.vote.ticket for progress in voted}
                self._built_on.setdefault((txn.id, command.execution, command.step), tickets)

    def note_entries(self, service: str, entries: Iterable[Entry]) -> None:
        for entry in entries:
            if entry.voided_rows:
                self._latest[entry.transaction, entry.execution, service] = entry.ticket

    def voiding_services(self, command: Command) -> set[str]:
        """Return the services that have voided a vote since this request was built."""
        if not command.attempt or command.locks.restarts > RESTARTS_CHECKED_MAX:
            return set()
        execution = command.transaction, command.execution
        tickets = self._built_on.get((*execution, command.step), {})
        return {
            ticket
            for ticket in tickets
            if self._latest.get((*execution, ticket), 0) > tickets[ticket]
        }
