"""A shard whose sagas call one bank, with a clock that the test advances."""

from __future__ import annotations

from typing import Any, NamedTuple

from pydantic import BaseModel

from raytx.definitions.definition import Step, encode_plain
from raytx.definitions.saga import Saga
from raytx.orchestrator.core.coordinator import Coordinator
from raytx.orchestrator.core.effects import Effects, ReplyTo
from raytx.retry import RetryPolicy
from raytx.wire.log_messages import AppendResult, AppendStatus
from raytx.wire.messages import Command, Reply, Status, SubmitRequest
from raytx.wire.records import Decided

OPEN_MAX = 40
# How many steps may wait for the calls of one operation
OUTSIDE_MAX = OPEN_MAX // 4


class Input(BaseModel):
    pass


def step(name: str, service: str = "bank", **more: Any) -> Step:
    undone = {} if more.get("after_commit") else {"compensation": "undo"}
    return Step(name=name, service=service, request=lambda _: {}, **undone, **more)


def saga(name: str, *steps: Step, **more: RetryPolicy) -> Saga:
    return Saga(name=name, input=Input, steps=steps or [step(name, **more)], deadline_ms=120_000)


SAGAS = [
    saga("call"),
    saga("look"),
    saga("patient", prepare_retry=RetryPolicy(attempt_timeout_ms=25_000)),
    saga("once", prepare_retry=RetryPolicy(attempts_max=1)),
    saga("abroad", step("call", "other_bank")),
    saga("twice", step("first", operation="call"), step("second", operation="call")),
    saga("receipt", step("look"), step("mail", after_commit=True)),
]


class Sent(NamedTuple):
    at_ms: int
    command: Command


class Shard:
    """One shard and the bank; the test gives the bank's answers."""

    def __init__(self, open_max: int = OPEN_MAX) -> None:
        sagas = {(one.name, 1): one for one in SAGAS}
        self.core = Coordinator(sagas, open_max=open_max, apply_wait_ms=0)
        self.core.take_partitions(dict.fromkeys(range(256), 1), [], 0)
        self.now_ms = 0
        self.number = 0
        self.sent: list[Sent] = []
        self.told: dict[int, object] = {}

    def submit(self, name: str, duration_ms: int = 0, **more: Any) -> int:
        self.number += 1
        request = SubmitRequest(
            self.number, f"k{self.number}", name, encode_plain({}), duration_ms, **more
        )
        self.take(self.core.submit([(ReplyTo("client", self.number), request)], self.now_ms))
        return self.number

    def take(self, effects: Effects) -> None:
        for commands in effects.commands.values():
            self.sent += [Sent(self.now_ms, command) for command in commands]
        self.told.update({caller.number: outcome for caller, outcome in effects.outcomes})
        if effects.records:
            stored = [
                (r, AppendResult(AppendStatus.STORED, r if isinstance(r, Decided) else None))
                for r in effects.records
            ]
            self.take(self.core.appended(stored, self.now_ms))
        for lookup in effects.lookups:
            self.take(self.core.loaded(lookup, None, self.now_ms))

    def say(
        self, command: Command, status: Status, calls: int = 0, code: str = "", **more: Any
    ) -> None:
        reply = Reply(
            command.transaction,
            command.step,
            command.kind,
            command.attempt,
            status,
            code,
            calls=calls,
            **more,
        )
        self.take(self.core.receive([reply], self.now_ms))

    def wait(self, ms: int) -> None:
        end_ms = self.now_ms + ms
        while self.core.next_due_ms is not None and self.core.next_due_ms <= end_ms:
            self.now_ms = max(self.now_ms, self.core.next_due_ms)
            self.take(self.core.tick(self.now_ms))
        self.now_ms = end_ms
