"""A shard's core with the real log and real services, whose messages a test can hold back."""

from __future__ import annotations

from collections.abc import Callable
from typing import cast

from msgspec.structs import replace
from pydantic import BaseModel

from conformance.engines import MemoryEngine
from raytx import Abort, Flow, NotYet, Saga, Step, Tx
from raytx.actors.runtime.handler_state.state import QueryState, State
from raytx.actors.runtime.locking.runner import SerializableRunner
from raytx.actors.runtime.rounds.round_runner import RoundRunner
from raytx.actors.runtime.steps.ledger import Retention
from raytx.actors.runtime.steps.work import Work
from raytx.actors.runtime.stored_state.store import Store
from raytx.actors.service import Service
from raytx.definitions.definition import decode_plain, encode_plain
from raytx.orchestrator.core.coordinator import Coordinator
from raytx.orchestrator.core.effects import Effects, ReplyTo
from raytx.orchestrator.transaction_log.store import LogStore
from raytx.storage.memory.journal import Journal
from raytx.storage.memory.log_tables import MemoryLogTables
from raytx.wire.ids import PARTITIONS, partition_of
from raytx.wire.log_messages import AppendRequest, EpochRecord, RedoRequest, TakeRequest
from raytx.wire.messages import ActKind, ActRequest, Command, OutcomeStatus, Reply, SubmitRequest
from raytx.wire.records import Begun, Decided
from unit.actors.scripted_services import NOW_MS, Script, Seen, Vault


class Left(Vault):
    name = "left"


class Right(Vault):
    name = "right"


class Provider(Service):
    name = "provider"

    def prepare_run(self, state: State, request: Script) -> Seen | NotYet:
        return NotYet("busy") if request.lines == ["busy"] else Seen(values=[])

    def commit_run(self, state: State, request: Script, result: Seen) -> None: ...

    def rollback_run(self, state: State, request: Script, result: Seen) -> None: ...


class Program(BaseModel):
    """Steps such as "left: get a; add b {0}", where {0} is the first value that was read."""

    steps: list[str]


def script_of(step: str, seen: list) -> Script:
    return Script(lines=step.partition(": ")[2].format(*seen).split("; "))


async def interpret(tx: Tx, program: Program) -> list:
    seen: list = []
    for number, step in enumerate(program.steps):
        if step == "abort if 1" and seen[0] == 1:
            raise Abort("ONE")
        if step == "raise unless equal" and len(set(seen)) > 1:
            raise ValueError("the values differ")
        if ":" in step:
            handler = f"{step.partition(':')[0]}.run"
            seen += (await tx.step(handler, script_of(step, seen), name=f"s{number}")).values
    return seen


def saga_of(name: str, *services: str, is_parallel: bool = False) -> Saga:
    """Make a saga for programs whose steps run at the given services."""

    def step(number: int, service: str) -> Step:
        def request(context) -> Script:
            seen = [value for _, one in sorted(context.results.items()) for value in one["values"]]
            return script_of(context.input.steps[number], seen)

        after = [] if is_parallel or not number else [f"s{number - 1}"]
        more = {"compensation": "undo"} if service == "provider" else {}
        return Step(
            name=f"s{number}",
            service=service,
            operation="run",
            request=request,
            after=after,
            **more,
        )

    return Saga(name=name, input=Program, steps=[step(*one) for one in enumerate(services)])


class ChainBench:
    """Delivers messages in bundles until nothing is left to do.

    Attributes:
        holds: returns whether a command is delayed until `release`.
        loses: returns whether a reply is lost.
        stale: the keys of the transactions whose partition another shard has taken.
        on_command: is called before a command is delivered.
        is_log_slow: whether appends wait for `let_log_catch_up`.
        unappended: the records that wait for a later record, or for a slow log.
        appends: the decisions of each append that had any.
    """

    serializable = ("left", "right")

    def __init__(self, *sagas: Saga) -> None:
        self.services = {one.name: one for one in (Left(), Right(), Provider())}
        flow = Flow(name="flow", input=Program, run=interpret, services=[*self.services.values()])
        self._flows = {(one.name, one.version): one for one in (flow, *sagas)}
        self.log = LogStore(MemoryLogTables(Journal("log"), "run"), "run", 10**9)
        self.log.keys_kept_ms = 24 * 3_600_000
        self.now_ms = NOW_MS
        self._sequence = 0
        self._engines = {name: MemoryEngine() for name in self.services}
        self.stores = {}
        self.runners = {}
        self.unappended = []
        self.on_command: Callable[[Command], None] = lambda _: None
        self.is_log_slow = False
        for name in self.services:
            self.restart(name)
        self._start_shard()
        self.holds: Callable[[Command], bool] = lambda _: False
        self.loses: Callable[[Reply], bool] = lambda _: False
        self.stale: set[str] = set()
        self.ids: dict[str, str] = {}
        self.sent: list[tuple[str, Command]] = []
        self.appends: list[list[Decided]] = []
        self.outcomes = {}
        self.events = []
        self._held: list[tuple[str, Command]] = []

    @property
    def append_count(self) -> int:
        return self._sequence

    def restart(self, name: str) -> None:
        """Start a service afresh, which loses its carried votes."""
        service = self.services[name]
        store = Store(self._engines[name].open_service())
        kind = SerializableRunner if service.raytx_kind.locks else RoundRunner
        self.runners[name] = kind(name, service.bound, store)
        self.stores[name] = store
        if service.raytx_kind.locks:
            redo = self.log.redo(RedoRequest(name, store.tables.epoch))
            retention = Retention(redo.watermark_ms, frozenset(redo.exempt))
            self.runners[name].run(self.runners[name].commits_of(redo), retention, self.now_ms)

    def fail_over(self, external: str) -> None:
        """Start the shard afresh, as if the log may have lost the open transactions' decisions."""
        self._held = []
        self.run(self._start_shard(external={(external, "run")}))

    def retry(self, key: str) -> None:
        request = ActRequest(
            number=0,
            kind=ActKind.RETRY,
            transaction=self.ids[key],
            who="operator",
            reason="",
            at_ms=self.now_ms,
        )
        self.run(self.core.act(ReplyTo("operator", 0), request, self.now_ms))

    def submit(self, saga: str = "flow", **programs: list[str]) -> None:
        """Submit programs by key, in one bundle."""
        requests = [
            (
                ReplyTo(key, 0),
                SubmitRequest(
                    number=0,
                    key=key,
                    flow=saga,
                    input=encode_plain({"steps": steps}),
                    duration_ms=0,
                ),
            )
            for key, steps in programs.items()
        ]
        effects = self.core.submit(requests, self.now_ms)
        begun = cast(list[Begun], effects.records)
        self.ids |= {record.key: record.transaction for record in begun}
        self.run(effects)

    def hold(self, key: str, step: str) -> None:
        self.holds = lambda command: (command.transaction, command.step) == (self.ids[key], step)

    def release(self) -> None:
        effects = Effects()
        self.holds = lambda _: False
        for service, command in self._held:
            effects.commands[service].append(command)
        self._held = []
        self.run(effects)

    def let_log_catch_up(self) -> None:
        records = self.unappended
        self.unappended = []
        self.is_log_slow = False
        self.run(self._append(records))

    def cancel(self, key: str) -> None:
        self.holds = lambda _: False
        self._held = []
        self.run(self.core.cancel(ReplyTo(key, 0), key, "", self.now_ms))

    def wait(self, ms: int) -> None:
        """Let time pass, while the services repeat their inquiries."""
        for _ in range(ms // 50):
            self.now_ms += 50
            self.run(self.core.tick(self.now_ms))
            for runner in (self.runners["left"], self.runners["right"]):
                self.run(self.core.wound(runner.contests.repeated({}), self.now_ms))

    def said(self, key: str):
        """Return the values that a transaction has read, its abort's code, or None."""
        if (outcome := self.outcomes.get(key)) is None or outcome.code:
            return outcome and outcome.code
        assert outcome.status is OutcomeStatus.COMMITTED
        results = [decode_plain(one.result)["values"] for one in outcome.results]
        return [value for values in results for value in values]

    def state(self, service: str) -> dict:
        return dict(QueryState(self.stores[service].value, self.stores[service].sorted_keys))

    def run(self, effects: Effects) -> None:
        while effects != Effects():
            self.core.check()
            self.outcomes |= {caller.peer: outcome for caller, outcome in effects.outcomes}
            self.events += [one.event for one in effects.log_events if one.level != "DEBUG"]
            self.unappended += effects.records
            following = Effects()
            is_urgent = effects.needs_append or len(effects.records) > len(effects.early)
            if self.unappended and is_urgent and not self.is_log_slow:
                records = self.unappended
                self.unappended = []
                following = self._append(records)
            for service, commands in effects.commands.items():
                following.include(self._serve(service, commands))
            effects = following

    def _start_shard(self, **more) -> Effects:
        self.core = Coordinator(self._flows, open_max=4_096, serializable=self.serializable, **more)
        taken = self.log.take(
            TakeRequest(
                schema=1,
                shard=0,
                incarnation="first",
                partitions=[*range(PARTITIONS)],
                pid=1,
                deployment_run="run",
            ),
            self.now_ms,
        )
        doubted = [replace(one, predates_loss=True) for one in taken.open]
        return self.core.take_partitions(dict(enumerate(taken.epochs)), doubted, self.now_ms)

    def _serve(self, service: str, commands: list[Command]) -> Effects:
        self.sent += [(service, one) for one in commands]
        for command in commands:
            self.on_command(command)
        self._held += [(service, one) for one in commands if self.holds(one)]
        works = [Work(one, "shard") for one in commands if not self.holds(one)]
        runner = self.runners[service]
        found = Effects()
        replies = [one.reply for one in runner.run(works, Retention(), self.now_ms)]
        found.include(self.core.receive([r for r in replies if not self.loses(r)], self.now_ms))
        if isinstance(runner, SerializableRunner):
            found.include(self.core.wound(runner.contests.new_wounds({}), self.now_ms))
        return found

    def _append(self, records: list) -> Effects:
        if decisions := [one for one in records if isinstance(one, Decided)]:
            self.appends.append(decisions)
        return self.core.appended(
            zip(records, self.store_in_log(records), strict=True), self.now_ms
        )

    def store_in_log(self, records: list) -> list:
        stale = {self.ids[key] for key in self.stale}
        self._sequence = self._sequence + 1
        group = [
            EpochRecord(self.core.epochs[partition_of(r.transaction)] - (r.transaction in stale), r)
            for r in records
        ]
        request = AppendRequest(
            schema=1, shard=0, incarnation="first", sequence=self._sequence, records=group
        )
        (reply,) = self.log.append([request], self.now_ms)
        return reply.results
