"""Checks, from the log's records and the services' messages, that steps are undone in order."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field
from math import inf

from raytx import RollbackOrder
from raytx.definitions.definition import Definition
from raytx.wire.direct_steps import is_kept
from raytx.wire.log_messages import AppendResult, AppendStatus
from raytx.wire.messages import Command, Kind, Reply, Status
from raytx.wire.records import Begun, Decided, Decision, Record, Resolved, Staged
from raytx.wire.replacements import plain_name
from raytx.wire.step_names import StepKind


@dataclass
class _History:
    definition: Definition | None = None
    # The stage of each of a flow's steps that has an undo, and the stage that abandons a step.
    stages: dict[str, int] = field(default_factory=dict)
    abandoned: dict[str, int] = field(default_factory=dict)
    # The steps that have voted yes, and those whose provider was called.
    voted: set[str] = field(default_factory=set)
    called: set[str] = field(default_factory=set)
    # The steps that are undone or resolved, or have proved to have no effect.
    settled: set[str] = field(default_factory=set)
    # The steps whose rollback has reached its service.
    undoing: set[str] = field(default_factory=set)

    def follows(self, later: str, step: str) -> bool:
        assert self.definition is not None
        if self.definition.is_flow:
            return self.stages.get(later, -inf) > self.stages.get(step, inf)
        return plain_name(step) in self.definition.ancestors.get(plain_name(later), ())


class UndoOrder:
    def __init__(
        self, flows: Mapping[tuple[str, int], Definition], decided: Mapping[str, Decided]
    ) -> None:
        self._flows = flows
        self._decided = decided
        self._histories: defaultdict[str, _History] = defaultdict(_History)

    def note_stored(self, records: Iterable[tuple[Record, AppendResult]]) -> None:
        for record in (record for record, one in records if one.status is AppendStatus.STORED):
            history = self._histories[record.transaction]
            if isinstance(record, Begun):
                history.definition = self._flows.get((record.flow, record.version))
            elif isinstance(record, Resolved):
                history.settled.add(record.step)
            elif isinstance(record, Staged):
                history.abandoned |= dict.fromkeys(record.abandoned, record.number)
                for step in record.steps:
                    if step.kind is StepKind.HANDLER and not is_kept(step.direct):
                        history.stages[step.name] = record.number

    def note_call(self, command: Command) -> None:
        if command.kind is Kind.PREPARE:
            self._histories[command.transaction].called.add(command.step)

    def note_reply(self, reply: Reply) -> None:
        history = self._histories[reply.transaction]
        is_vote = reply.kind is Kind.PREPARE and not reply.execution
        is_refusal = is_vote and reply.status is Status.NO and not reply.code.startswith("E_")
        is_undone = reply.kind is Kind.ROLLBACK and reply.status is Status.ACK
        if is_vote and reply.status is Status.YES:
            history.voted.add(reply.step)
        elif is_refusal or is_undone or reply.is_unsent:
            history.settled.add(reply.step)

    def note_command(self, command: Command) -> str:
        """Return a description of a rollback that has come too early, or ""."""
        history = self._histories[command.transaction]
        step = command.step
        if command.kind is not Kind.ROLLBACK or command.execution or step in history.undoing:
            return ""
        history.undoing.add(step)
        definition = history.definition
        if definition is None or definition.rollback_order is RollbackOrder.PARALLEL:
            return ""
        if command.resolved or step not in history.voted - history.settled:
            return ""
        for later in sorted((history.voted | history.called) - history.settled):
            if history.follows(later, step) and self._is_undone_too(command, later):
                return f"{command.transaction} undoes {step} before {later}, which followed it"
        return ""

    def _is_undone_too(self, rollback: Command, later: str) -> bool:
        """Whether the later step was given up no later than the step of this rollback."""
        abandoned = self._histories[rollback.transaction].abandoned
        if rollback.step in abandoned:
            return abandoned.get(later, inf) <= abandoned[rollback.step]
        decided = self._decided[rollback.transaction]
        return decided.decision is Decision.ABORT or later not in (decided.commits or [later])
