"""A shop whose orders are short scripts of writes, calls and sleeps, and so meet holds."""

from collections.abc import Iterator
from contextlib import closing, contextmanager
from datetime import timedelta
from itertools import count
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
from raytx.orchestrator.wire.ids import partition_of_key
from raytx.orchestrator.wire.records import Parked
from raytx.testing import Simulator, Workload
from simulation.club_cluster import Driven
from simulation.databases.model import with_empty_databases
from simulation.generated_sql import Tables
from simulation.programs import Op, Program


class Script(BaseModel):
    words: str
    key: str = ""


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
    call_ms_max, is_broken, is_slow, open_gate = 1_000, False, True, ""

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
    """Run the words. An "or" catches the E_HELD of those before it, and an "else" a timeout."""
    joint, code = (" else ", "E_TIMEOUT") if " else " in script.words else (" or ", "E_HELD")
    first, _, fallback = script.words.partition(joint)
    if not fallback:
        return await _run(tx, first)
    # The words before a ";" are outside of the attempt.
    before, _, first = first.rpartition(";")
    await _run(tx, before)
    try:
        async with tx.attempt():
            return await _run(tx, first)
    except StepError as error:
        if error.code != code:
            raise
    return await _run(tx, fallback)


async def _run(tx: Tx, words: str) -> None:
    number = 0
    for word in words.split():
        if word in ("charge", "slow", "broken"):
            await tx.step(f"{word}.call", number, name=word)
        elif "&" in word:
            await tx.gather(*(_run(tx, branch) for branch in word.split("&")))
        elif word.startswith("gate"):
            await tx.step("slow.call", number, name=word)
        elif word == "declined":
            await tx.step("charge.call", number, name=word)
        elif word == "insert":
            number = (await tx.step("tables.run", Program(ops=[Op("insert", "")]))).digest
        elif word == "abort":
            raise Abort("GAVE_UP")
        elif word.isdigit():
            await tx.sleep(timedelta(milliseconds=int(word)))
        elif word.startswith("+"):
            await tx.step("left.add", word[1:])
        else:
            key, has_timeout, seconds = word.partition("!")
            timeout = timedelta(seconds=int(seconds or 1)) if has_timeout else None
            service = "left" if word.islower() else "right"
            await tx.step(f"{service}.write", key, timeout=timeout)


async def start(tx: Tx, script: Script) -> None:
    tx.start("sql" if "insert" in script.words else "follow", script, key=script.key)


BROKEN, TABLES = Callee("broken"), Tables("tables", "READ COMMITTED")
SERVICES = [Counters("left"), Counters("right"), Callee("charge"), Callee("slow"), BROKEN]
WRITE = Step(name="write", service="left", request=lambda context: context.input.words)
app = App(
    [*SERVICES, TABLES],
    [
        Flow(name="follow", input=Script, run=follow, services=SERVICES),
        Flow(name="sql", input=Script, run=follow, services=[*SERVICES, TABLES]),
        Flow(name="start", input=Script, run=start, services=[], example=lambda _: {"words": ""}),
        Saga(name="declared", input=Script, steps=[WRITE]),
    ],
)


class HeldShop(Driven):
    """Orders alternate between the shards. Calls of "slow" wait until `finish`."""

    orders = 0

    def order(self, words: str, flow: str = "follow", *, then_ms: int = 300) -> str:
        self.orders += 1
        keys = (f"{self.orders}-{n}" for n in count())
        key = next(key for key in keys if partition_of_key(key) % 2 == self.orders % 2)
        self.submit(flow, Script(words=words, key=key), f"start {key}" if flow == "start" else key)
        self.run_for(then_ms)
        return key

    def finish(self) -> dict[str, int]:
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


@contextmanager
def held_shop(shards: int) -> Iterator[HeldShop]:
    books = Simulator(Workload(app, "start"), empty=with_empty_databases(app)).books
    cluster = HeldShop(books, [], [], {}, shards)
    with closing(cluster.stores), patch.object(Callee, "is_slow", new=True):
        cluster.boot()
        yield cluster
        cluster.stop()
