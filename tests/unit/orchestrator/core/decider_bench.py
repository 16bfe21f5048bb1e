"""A flow that calls a provider and a database that commits last, whose answers a test gives."""

from typing import override

import msgspec
from psycopg import Connection

from raytx import DatabaseService
from raytx.wire.messages import Command, Kind, Status
from raytx.wire.records import Decided
from raytx.wire.step_names import StepKind
from unit.orchestrator.core.flows.flow_bench import FlowBench, Number, _reply, flow_of, stock, take


class Bank(DatabaseService):
    name = "bank"
    transaction_isolation = "SERIALIZABLE"
    commits_last = True

    def transact_pay(self, db: Connection, request: Number) -> Number: ...


bank = Bank()


async def buy(tx, order):
    await take(tx)
    await tx.step(bank.transact_pay, order)


class DeciderBench(FlowBench):
    """The order "k" has sent its decision to the bank, which answers no seal and no fence itself.

    Attributes:
        receipt: the `CommittedVote` with which the bank answers a check after a loss, or None.
    """

    def __init__(self, function=buy):
        self.receipt = None
        super().__init__(self.flow_of(function))
        self.caller = self.submit()

    @staticmethod
    def flow_of(function):
        return flow_of(function, services=[stock, bank])

    @property
    def seals(self):
        return [one for one in self.sent if one.has_decision]

    @property
    def fences(self):
        return [one for one in self.sent if one.step_kind is StepKind.FENCE_OFF]

    @property
    def decisions(self):
        """The decisions that the log was asked to store."""
        return [one for one in self.records if isinstance(one, Decided)]

    def finishes(self):
        return [(one.kind.name, one.step) for one in self.sent if one.kind is not Kind.PREPARE]

    @override
    def _is_silent(self, command: Command):
        return (
            command.has_decision
            or command.step_kind is StepKind.FENCE_OFF
            or super()._is_silent(command)
        )

    @override
    def _serve(self, command: Command):
        if command.step_kind is StepKind.RECEIPT:
            return _reply(command, Status.YES, result=msgspec.msgpack.encode(self.receipt))
        return super()._serve(command)
