"""A `FlowBench` whose rollbacks only the test answers."""

from typing import override

from raytx.wire.messages import Command, Kind, Status
from unit.orchestrator.core.flows.flow_bench import FlowBench


class UndoBench(FlowBench):
    def __init__(self, flow, **options):
        self._acknowledged = set()
        super().__init__(flow, **options)

    def crash(self, flow=None):
        """Restart the shard. A rollback that was acknowledged before is now answered at once."""
        self.sent = []
        self.restart(flow)

    def undoing(self):
        """Return the steps whose rollbacks the test has yet to acknowledge."""
        rollbacks = (one for one in self.sent if one.kind is Kind.ROLLBACK)
        return {one.step for one in rollbacks if self._is_silent(one)}

    def answer(self, step, status, **fields):
        rollbacks = [one for one in self.sent if (one.step, one.kind) == (step, Kind.ROLLBACK)]
        self.reply(rollbacks[-1], status, **fields)

    def acknowledge(self, *steps):
        for step in steps:
            self._acknowledged.add(step)
            self.answer(step, Status.ACK)

    def rounds(self):
        """Acknowledge all rollbacks, and return the steps that were under way together."""
        found = []
        while steps := self.undoing():
            found.append(steps)
            self.acknowledge(*sorted(steps))
        return found

    def recorded_waits(self):
        return {wait.step: wait.message for wait in self.stored().waits}

    @override
    def _is_silent(self, command: Command):
        if command.kind is Kind.ROLLBACK and not command.execution:
            return command.step not in self._acknowledged
        return super()._is_silent(command)
