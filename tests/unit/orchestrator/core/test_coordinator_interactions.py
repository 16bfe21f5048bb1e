"""The order of the tour in `architecture.md`, recorded as text in the folder `interactions`.

A change to the protocol changes these files. Renew them with `RAYTX_REWRITE=1`, and read the diff.
"""

import os
from pathlib import Path
from typing import override

import msgspec
import pytest
from psycopg import Connection

from raytx import Call, DatabaseService, Refused, Service
from raytx.wire.messages import NO_FIELDS, Kind, Status
from raytx.wire.records import Decided, Staged
from raytx.wire.step_names import StepKind
from unit.orchestrator.core.flows.flow_bench import FlowBench, Number, _reply, flow_of

FOLDER = Path(__file__).with_name("interactions")


class Cards(Service):
    name = "cards"

    async def prepare_charge(self, call: Call, request: Number) -> Number: ...
    async def commit_charge(self, call: Call, request: Number, result: Number) -> None: ...
    async def rollback_charge(self, call: Call, request: Number, result: Number) -> None: ...


class Shop(DatabaseService):
    name = "shop"
    transaction_isolation = "SERIALIZABLE"
    commits_last = True

    def transact_take(self, db: Connection, request: Number) -> Number | Refused: ...
    def transact_record(self, db: Connection, request: Number) -> Number: ...


cards = Cards()
shop = Shop()


async def checkout(tx, order):
    await tx.step(cards.prepare_charge, order)
    await tx.step(shop.transact_take, order)
    await tx.step(shop.transact_record, order)


class Recorder(FlowBench):
    """Writes a line for each message that the shard's core sends or gets."""

    def __init__(self):
        self.lines = []
        self.is_sold_out = False
        self.answers_seal = True
        # The decision in the database's receipt, once it has committed.
        self.receipt = b""
        self._service_of = {}
        super().__init__(flow_of(checkout, services=[cards, shop]))

    def order(self):
        # This is what the actor sets, unless it has been restarted.
        self.core.early_from_ms = 0
        self._write("caller", "shard", "submit")
        self.submit()

    def crash(self, when):
        self.lines.append(f"--- the shard crashes {when}, and a new one takes over")
        self.answers_seal = True
        self.restart()

    @override
    def _observe(self, effects):
        for service, commands in effects.commands.items():
            for command in commands:
                self._service_of[command.step] = service
                self._write("shard", service, _command_text(command))
        for _, outcome in effects.outcomes:
            self._write("shard", "caller", f"{outcome.status.name} {outcome.code}")

    @override
    def _is_silent(self, command):
        return command.has_decision and not self.answers_seal

    @override
    def _serve(self, command):
        remark = ""
        if command.step_kind is StepKind.FENCE_OFF:
            reply = _reply(command, Status.YES, result=self.receipt)
            remark = "with the receipt's decision" if self.receipt else "with no receipt"
        elif command.has_decision:
            reply = _reply(command, Status.YES, result=NO_FIELDS)
        elif self.is_sold_out and (command.kind, command.step) == (Kind.PREPARE, "take"):
            reply = _reply(command, Status.NO, code="SOLD_OUT")
        else:
            reply = super()._serve(command)
        text = f"{reply.status.name} {_step_of(command)} {reply.code or remark}"
        self._write(self._service_of[command.step], "shard", text)
        return reply

    @override
    def _append(self):
        self._write("shard", "log", ", ".join(map(_record_text, self._queue)))
        self._write("log", "shard", "stored")
        return super()._append()

    def _write(self, sender, receiver, text):
        self.lines.append(f"{sender:>6} -> {receiver:<6} {text}".rstrip())


def _step_of(command):
    return command.operation if command.step_kind is StepKind.FENCE_OFF else command.step


def _command_text(command):
    decision = " with the decision" if command.has_decision else ""
    return f"{command.kind.name} {_step_of(command)}{decision}"


def _record_text(record):
    name = type(record).__name__
    if isinstance(record, Staged):
        return f"{name}({', '.join(step.name for step in record.steps)})"
    return f"{name}({record.decision.name})" if isinstance(record, Decided) else name


def commit(recorder):
    recorder.order()


def abort(recorder):
    recorder.is_sold_out = True
    recorder.order()


def crash_before_commit(recorder):
    recorder.answers_seal = False
    recorder.order()
    recorder.crash("before the database's COMMIT")


def crash_after_commit(recorder):
    recorder.answers_seal = False
    recorder.order()
    recorder.receipt = recorder.sent[-1].request
    assert msgspec.msgpack.decode(recorder.receipt, type=Decided)
    recorder.crash("after the database's COMMIT")


@pytest.mark.parametrize("story", [commit, abort, crash_before_commit, crash_after_commit])
def test_the_messages_are_as_recorded(story):
    recorder = Recorder()
    story(recorder)
    text = "".join(f"{line}\n" for line in recorder.lines)
    file = FOLDER / f"{story.__name__}.txt"
    if os.getenv("RAYTX_REWRITE"):
        file.write_text(text)
    assert text == file.read_text()
    assert recorder.core.open_count == 0
