"""A shop whose orders are short lists of writes, calls and sleeps, and so meet holds.

A call or a sleep turns the locks of earlier writes into holds.
"""

from collections.abc import Iterator
from contextlib import closing, contextmanager
from datetime import timedelta
from functools import cache
from itertools import count
from typing import Literal, override
from unittest.mock import patch

from pydantic import BaseModel

from raytx import (
    Abort,
    App,
    Call,
    Flow,
    NotYet,
    Refused,
    Saga,
    SerializableService,
    Service,
    State,
    Step,
    StepError,
    Tx,
)
from raytx.testing import Simulator, Workload
from raytx.testing.simulation.stores.storage import InitialState
from raytx.wire.ids import partition_of_key
from raytx.wire.records import Parked
from simulation.club_cluster import Driven
from simulation.databases.model import with_empty_databases
from simulation.generated_sql import Tables
from simulation.programs import Op, Program


class Action(BaseModel):
    """One thing that an order does. Build it with the functions and constants below."""

    kind: Literal["write", "add", "call", "insert", "sleep", "abort", "together", "attempt"]
    service: str = ""
    key: str = ""
    step: str = ""
    ms: int = 0
    actions: list["Action"] = []
    caught_code: str = ""
    fallback: list["Action"] = []


class Script(BaseModel):
    actions: list[Action] = []
    key: str = ""


def write(key: str, *, at: str = "left", timeout_s: int = 0) -> Action:
    """Lock a key of the service "left" or "right", and add 1 to its value."""
    return Action(kind="write", service=at, key=key, ms=timeout_s * 1_000)


def add_to_quantity(key: str) -> Action:
    return Action(kind="add", key=key)


def sleep_ms(ms: int) -> Action:
    return Action(kind="sleep", ms=ms)


def gate(name: str) -> Action:
    """Make a slow call, which also answers while `Callee.open_gate` is this name."""
    return Action(kind="call", service="slow", step=name)


def together(*actions: Action) -> Action:
    return Action(kind="together", actions=list(actions))


def unless_held(*actions: Action, otherwise: list[Action]) -> Action:
    """Attempt the actions, and fall back if a step fails with E_HELD."""
    return Action(kind="attempt", actions=list(actions), caught_code="E_HELD", fallback=otherwise)


def unless_timed_out(*actions: Action, otherwise: list[Action]) -> Action:
    """Attempt the actions, and fall back if a step fails with E_TIMEOUT."""
    return Action(
        kind="attempt", actions=list(actions), caught_code="E_TIMEOUT", fallback=otherwise
    )


CHARGE = Action(kind="call", service="charge", step="charge")
DECLINED_CHARGE = Action(kind="call", service="charge", step="declined")
# This call answers only after `HeldShop.finish`, or once `Callee.is_slow` is false.
SLOW_CALL = Action(kind="call", service="slow", step="slow")
# This call raises an exception while `BROKEN.is_broken` is true.
BROKEN_CALL = Action(kind="call", service="broken", step="broken")
# An SQL step. Later calls send the id that it has generated, which changes if it runs again.
INSERT = Action(kind="insert")
ABORT = Action(kind="abort")


class Counters(SerializableService):
    broken_key = ""

    def __init__(self, name: str) -> None:
        self.name = name
        super().__init__()

    def transact_write(self, state: State, key: str) -> None:
        if key == self.broken_key:
            raise ValueError("broken")
        state[key] = state.get(key, 0) + 1

    def transact_add(self, state: State, key: str) -> None:
        state.add(key, 1)


class Callee(Service):
    call_ms_max = 1_000
    is_broken = False
    is_slow = True
    open_gate = ""

    def __init__(self, name: str) -> None:
        self.name = name
        super().__init__()

    async def prepare_call(self, call: Call, number: int) -> NotYet | Refused | None:
        if call.step.startswith("declined"):
            return Refused("DECLINED")
        if self.is_broken:
            raise ValueError("broken")
        must_wait = self.name == "slow" and self.is_slow and call.step != self.open_gate
        return NotYet("later") if must_wait else None

    async def commit_call(self, call: Call, number: int, result: None) -> None: ...

    async def rollback_call(self, call: Call, number: int, result: None) -> None: ...


async def follow(tx: Tx, script: Script) -> None:
    await _run(tx, script.actions)


async def _run(tx: Tx, actions: list[Action]) -> None:
    generated_id = 0
    for action in actions:
        match action.kind:
            case "write":
                timeout = timedelta(milliseconds=action.ms) if action.ms else None
                await tx.step(f"{action.service}.write", action.key, timeout=timeout)
            case "add":
                await tx.step("left.add", action.key)
            case "call":
                await tx.step(f"{action.service}.call", generated_id, name=action.step)
            case "insert":
                generated_id = (await tx.step("tables.run", Program(ops=[Op("insert", "")]))).digest
            case "sleep":
                await tx.sleep(timedelta(milliseconds=action.ms))
            case "abort":
                raise Abort("GAVE_UP")
            case "together":
                await tx.gather(*(_run(tx, [branch]) for branch in action.actions))
            case "attempt":
                await _attempt(tx, action)


async def _attempt(tx: Tx, attempt: Action) -> None:
    try:
        async with tx.attempt():
            return await _run(tx, attempt.actions)
    except StepError as error:
        if error.code != attempt.caught_code:
            raise
    return await _run(tx, attempt.fallback)


async def start(tx: Tx, script: Script) -> None:
    tx.start("sql" if _has_sql(script.actions) else "follow", script, key=script.key)


def _has_sql(actions: list[Action]) -> bool:
    return any(one == INSERT or _has_sql([*one.actions, *one.fallback]) for one in actions)


BROKEN = Callee("broken")
TABLES = Tables("tables", "READ COMMITTED")
SERVICES = [Counters("left"), Counters("right"), Callee("charge"), Callee("slow"), BROKEN]
WRITE = Step(name="write", service="left", request=lambda context: context.input.actions[0].key)
app = App(
    [*SERVICES, TABLES],
    [
        Flow(name="follow", input=Script, run=follow, services=SERVICES),
        Flow(name="sql", input=Script, run=follow, services=[*SERVICES, TABLES]),
        Flow(name="start", input=Script, run=start, services=[], example=lambda _: Script()),
        Saga(name="declared", input=Script, steps=[WRITE]),
    ],
)


class HeldShop(Driven):
    """Orders alternate between the shards. Calls of "slow" wait until `finish`."""

    orders = 0

    def order(self, actions: list[Action], flow: str = "follow", *, then_ms: int = 300) -> str:
        """Submit an order, let `then_ms` pass, and return the order's key.

        The flows "follow" and "sql" have a caller, and only "sql" may use the database. "start"
        runs one of them in the background. "declared" is a `Saga` with a single write.
        """
        self.orders += 1
        keys = (f"{self.orders}-{n}" for n in count())
        key = next(key for key in keys if partition_of_key(key) % 2 == self.orders % 2)
        self.submit(
            flow, Script(actions=actions, key=key), f"start {key}" if flow == "start" else key
        )
        self.run_for(then_ms)
        return key

    @override
    def finish(self) -> dict[str, int]:  # type: ignore[override]
        Callee.is_slow = False
        self.check()
        return self.stores.read_state("left") | self.stores.read_state("right")

    def end(self, key: str) -> str:
        decided = self.stored(key).decided
        return (decided.code or "COMMITTED") if decided else "open"

    def calls(self, key: str) -> list[str]:
        return [step.name for stage in self.stored(key).flow.stages for step in stage.steps]

    def parkings(self) -> list[str]:
        records = (stored.record for stored in self.stores.read_records())
        return [record.code for record in records if isinstance(record, Parked) and record.code]


@cache
def _books() -> InitialState:
    return Simulator(Workload(app, "start"), empty=with_empty_databases(app)).books


@contextmanager
def held_shop(shards: int) -> Iterator[HeldShop]:
    cluster = HeldShop(_books(), [], [], {}, shards)
    with closing(cluster.stores), patch.object(Callee, "is_slow", new=True):
        cluster.boot()
        yield cluster
        cluster.stop()
