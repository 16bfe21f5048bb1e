"""The coordinator without a shard around it; the test stores its records and answers commands."""

from __future__ import annotations

from typing import Any

from pydantic import BaseModel

from raytx.definitions.definition import Step, encode_plain
from raytx.definitions.saga import Saga
from raytx.orchestrator.core.coordinator import Coordinator
from raytx.orchestrator.core.effects import Effects, ReplyTo
from raytx.wire.ids import make_id
from raytx.wire.log_messages import AppendResult, AppendStatus
from raytx.wire.messages import Command, OutcomeMessage, Reply, Status, SubmitRequest
from raytx.wire.records import Begun, Decided, Decision, Record, StoredTransaction, TransactionState

CALLER = ReplyTo("client", 1)
NOW_MS = 1_000
STORED = AppendStatus.STORED


class Input(BaseModel):
    amount: int = 1


def step(name: str, *after: str, **more: Any) -> Step:
    """A step with its own service, which is named after the step in upper case."""
    if not more.get("after_commit") and not more.get("after_abort"):
        more.setdefault("compensation", "undo")
    more.setdefault("request", lambda _: {"step": name})
    return Step(name=name, service=name.upper(), after=after, **more)


def saga(*steps: Step, **more: Any) -> Saga:
    return Saga(name="sample", input=Input, steps=steps or (step("a"),), **more)


def opened(begun, definition=None):
    """Return a transaction that belongs to no shard's open transactions."""
    return Coordinator({}, open_max=1)._drivers.of(begun).open(begun, definition, 1)


def stored_transaction(
    number: int = 1, decision: Decision | None = None, *, ended: bool = False, **more: Any
) -> StoredTransaction:
    """A transaction that an earlier process began in partition 5, as the log has it."""
    begun = Begun(
        make_id(900, 5, 1, number),
        f"q{number}",
        b"x",
        more.pop("saga", "sample"),
        more.pop("version", 1),
        more.pop("input", encode_plain({})),
        began_ms=900,
        deadline_ms=90_000,
        duration_ms=30_000,
    )
    if decision is None:
        return StoredTransaction(begun, TransactionState.PREPARING, **more)
    states = (
        (TransactionState.COMMITTING, TransactionState.COMMITTED),
        (TransactionState.ABORTING, TransactionState.ABORTED),
    )
    decided = Decided(
        begun.transaction,
        decision,
        at_ms=950,
        code="" if decision is Decision.COMMIT else "E_TIMEOUT",
    )
    return StoredTransaction(begun, states[decision][ended], decided, **more)


class CoreBench:
    """A core that owns all partitions under epoch 1; only the test changes `now_ms`.

    Args:
        definition: the one saga that is deployed.
        adopted: open transactions of partition 5, recovered under epoch 2.
        options: passed to the coordinator.
    """

    def __init__(
        self,
        definition: Saga | None = None,
        adopted: list[StoredTransaction] | None = None,
        **options: Any,
    ) -> None:
        self.saga = definition or saga()
        options.setdefault("open_max", 10)
        self.core = Coordinator({(self.saga.name, self.saga.version): self.saga}, **options)
        self.now_ms = NOW_MS
        self.core.take_partitions(dict.fromkeys(range(256), 1), [], NOW_MS)
        if adopted is not None:
            self.adopted = self.core.take_partitions({5: 2}, adopted, NOW_MS)

    def submit(
        self, number: int = 1, key: str = "k", data: Any = None, duration_ms: int = 0
    ) -> Effects:
        request = SubmitRequest(number, key, "sample", encode_plain(data or {}), duration_ms)
        return self.core.submit([(ReplyTo("client", number), request)], self.now_ms)

    def begun(self, **more: Any) -> Effects:
        """Submit a transaction and store its record, so that the first prepares are sent."""
        return self.stored(self.submit(**more))

    def stored(self, effects: Effects) -> Effects:
        """The log stores the records of these effects."""
        return self.answered(*[(r, STORED) for r in effects.records])

    def answered(self, *records: tuple[Record, AppendStatus]) -> Effects:
        return self.core.appended(
            [(r, AppendResult(s, r if isinstance(r, Decided) else None)) for r, s in records],
            self.now_ms,
        )

    def reply(self, command: Command, status: Status, code: str = "", **more: Any) -> Effects:
        """The participant answers a command."""
        told = {
            "step": command.step,
            "kind": command.kind,
            "attempt": command.attempt,
            "message": "",
            "result": b"",
        } | more
        reply = Reply(
            command.transaction,
            told["step"],
            told["kind"],
            told["attempt"],
            status,
            code,
            told["message"],
            told["result"],
            retry_after_ms=more.get("retry_after_ms", 0),
            execution=command.execution,
            lock=more.get("lock"),
            ticket=more.get("ticket", 0),
        )
        return self.core.receive([reply], self.now_ms)

    def committed(self, **more: Any) -> Effects:
        """Vote yes on all prepares and store the COMMIT, so that the commits are sent."""
        effects = self.begun(**more)
        while effects.commands:
            told = [
                self.reply(c, Status.YES, result=encode_plain({"of": c.step}))
                for c in commands(effects)
            ]
            effects = Effects()
            for one in told:
                effects.include(one)
        return self.stored(effects)

    def acknowledged(self, effects: Effects) -> Effects:
        """The participants acknowledge the commands of these effects."""
        found = Effects()
        for command in commands(effects):
            found.include(self.reply(command, Status.ACK))
        return found

    def applied(self, deciding: Effects) -> Effects:
        """The log stores a decision, and the participants acknowledge it."""
        return self.acknowledged(self.stored(deciding))

    def tick(self, later_ms: int) -> Effects:
        self.now_ms += later_ms
        return self.core.tick(self.now_ms)


def commands(effects: Effects) -> list[Command]:
    """All commands, whatever their service."""
    return [command for queue in effects.commands.values() for command in queue]


def sent(effects: Effects) -> list[tuple[str, str, int]]:
    """Step, kind and attempt of all commands."""
    return [(c.step, c.kind.name, c.attempt) for c in commands(effects)]


def answers(effects: Effects) -> list[tuple[int, str, str]]:
    """Number, status and code of the answers to callers."""
    return [(o.number, o.status.name, o.code) for o in outcomes(effects)]


def outcomes(effects: Effects) -> list[OutcomeMessage]:
    for caller, outcome in effects.outcomes:
        assert caller.number == outcome.number
    return [outcome for _, outcome in effects.outcomes]


def codes(effects: Effects) -> list[tuple[str, str]]:
    """Type and code of the records."""
    return [(type(r).__name__, str(getattr(r, "code", ""))) for r in effects.records]
