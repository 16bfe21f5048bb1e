"""Orders that run a script of steps, either directly or in a subflow."""

from collections import defaultdict
from contextlib import closing, contextmanager, suppress
from dataclasses import replace
from datetime import timedelta

from pydantic import BaseModel

from raytx import (
    Abort,
    App,
    Call,
    Flow,
    NotYet,
    RateLimit,
    Refused,
    RetryPolicy,
    SerializableService,
    Service,
    State,
    StepError,
    Subflow,
    Tx,
)
from raytx.orchestrator.wire.messages import ActKind
from raytx.orchestrator.wire.records import Act
from raytx.testing import Simulator, Workload
from raytx.testing.simulation.sweeps.scripted_cluster import ProviderFault
from simulation.club_cluster import Driven
from simulation.databases.model import with_empty_databases
from simulation.generated_sql import Tables
from simulation.programs import Op, Program

# A "woken" order still has its caller, as after an event. A "late" one has slept past its deadline.
KINDS = ("submitted", "woken", "late", "started")
_SLEEPS = {"woken": timedelta(milliseconds=1), "late": timedelta(hours=1)}
_LIMITS = {
    "": {},
    "timeout": {"timeout": timedelta(seconds=5)},
    "once": {"prepare_retry": RetryPolicy(attempts_max=1)},
}


class Script(BaseModel):
    """A word is a sleep in seconds, a seat in upper case, or a call such as `poll:timeout`."""

    words: str
    key: str = "order"
    kind: str = "submitted"
    in_subflow: bool = True
    catches: bool = False
    # With these words, the order aborts after its subflow.
    undo: str = ""


class World:
    """Every trouble lasts until `is_healed`. `keys` has each order's keys for each call."""

    is_healed: bool
    keys: defaultdict[tuple[str, str], set[str]]


class Bank(Service):
    name, call_ms_max, rate_limit = "bank", 500, None

    async def prepare_call(self, call: Call, what: tuple[str, str, int]) -> NotYet | Refused | None:
        World.keys[what[:2]].add(call.key)
        word = "" if World.is_healed else what[1]
        if word == "raise":
            raise KeyError("broken")
        if word == "down":
            raise ConnectionError("refused")
        return {"poll": NotYet("clearing", 2_000), "decline": Refused("DECLINED")}.get(word)

    async def commit_call(self, call: Call, what: tuple[str, str, int], result: None) -> None: ...

    async def rollback_call(self, call: Call, what: tuple[str, str, int], result: None) -> None: ...


class Courier(Bank):
    name, call_ms_max, rate_limit = "courier", 60_000, RateLimit(calls_per_s=50)


class Seats(SerializableService):
    name = "seats"

    def transact_take(self, state: State, seat: str) -> None:
        state[seat] = state.get(seat, 0) + 1


async def book(tx: Tx, script: Script) -> Script:
    generated = 0
    for word, _, limit in (word.partition(":") for word in script.words.split()):
        if word.isdigit():
            await tx.sleep(timedelta(seconds=int(word)))
        elif word.isupper():
            await _take(tx, word, otherwise=limit)
        elif word == "insert":
            generated = (await tx.step("tables.run", Program(ops=[Op("insert", "")]))).digest
        elif word == "write":
            await tx.step("tables.run", Program(ops=[Op("insert", "")]))
        elif word == "either":
            with suppress(StepError):
                await tx.step("courier.call", (script.key, "ship", 0))
        elif word == "both":
            first = tx.step("bank.call", (script.key, "pay", 0))
            await tx.gather(first, tx.step("courier.call", (script.key, "ship", 0)))
        elif word not in ("abort", "bug"):
            handler = "courier.call" if word == "ship" else "bank.call"
            await tx.step(handler, (script.key, word, generated), name=word, **_LIMITS[limit])
        elif not World.is_healed:
            raise Abort("NO") if word == "abort" else KeyError("bug")
    return script


async def _take(tx: Tx, seat: str, otherwise: str) -> None:
    try:
        await tx.step("seats.take", seat)
    except StepError:
        if not otherwise:
            raise
        if otherwise == "abort":
            raise Abort("TAKEN") from None
        await tx.step("seats.take", otherwise)


async def book_without_bugs(tx: Tx, script: Script) -> Script:
    return await book(tx, script.model_copy(update={"words": script.words.replace("bug", "")}))


async def refund(tx: Tx, script: Script) -> None:
    await book(tx, script.model_copy(update={"words": script.undo}))


async def refund_without_bugs(tx: Tx, script: Script) -> None:
    await book_without_bugs(tx, script.model_copy(update={"words": script.undo}))


FIXES = {"book": book_without_bugs, "refund": refund_without_bugs}


async def order(tx: Tx, script: Script) -> str:
    if script.kind in _SLEEPS:
        await tx.sleep(_SLEEPS[script.kind])
    try:
        await (tx.step("book.prepare", script) if script.in_subflow else book(tx, script))
    except StepError as error:
        if script.catches:
            return f"caught {error.code}"
        raise
    if script.undo:
        raise Abort("REJECTED")
    return "booked"


async def start(tx: Tx, script: Script) -> None:
    tx.start("order", script, key=script.key)


class BoxOffice(Driven):
    def order(self, words: str, kind: str = "submitted", *, then_s: float = 0.3, **more) -> None:
        script = Script(words=words, kind=kind, **more)
        flow = "start" if kind == "started" else "order"
        self.submit(flow, script, f"start {script.key}" if kind == "started" else script.key)
        if kind == "late":
            self.run_for(100)
            self.skip_to(self.wall_ms + 3_600_000)
            self.run_for(1_000)
        self.run_for(round(then_s * 1_000))

    def rival(self, words: str, then_s: float = 1.5) -> None:
        self.order(words, "started", key="rival", in_subflow=False, then_s=then_s)

    def disturb_courier(self, fault: str) -> None:
        self.pending[ProviderFault("courier", fault, 1, 70_000)] = 1

    def deploy(self, *versions: int) -> None:
        """Restart with these versions of `book` and `refund`. Only version 1 has bugs."""
        subflow = self.app.by_service["book"]
        others = [flow for flow in self.app.sagas if flow.name not in ("book", "refund")]
        children = [
            replace(child, version=version, run=child.run if version == 1 else FIXES[child.name])
            for child in subflow.raytx_flows
            for version in versions
        ]
        self.app = App(self.app.services, [*others, *children])
        self.restart()

    def pin(self, version: int) -> None:
        act = Act("", ActKind.PIN, "operator", "", self.wall_ms, saga="book", version=version)
        self.run_as(self.client, self.client.pause, act)
        self.run_for(100)

    def state(self, key: str = "order") -> str:
        """Return the order's value or code, or else "parked" or "waits"."""
        stored = self.stored(key)
        if (decided := stored.decided) is None:
            return "parked" if stored.parked else "waits"
        return decided.code or self.app.saga("order").read_value(decided.flow.value)

    def watch(self, seconds: int) -> tuple[str, int]:
        """Run until the order is decided or parked, and return its state and the time taken."""
        taken_s = 0
        while self.state() == "waits" and taken_s < seconds:
            self.run_for(1_000)
            taken_s += 1
        return self.state(), taken_s

    def heal(self) -> str:
        World.is_healed = True
        self.check()
        return self.state()

    def keys(self, word: str = "pay") -> int:
        return len(World.keys["order", word])

    def child(self, flow: str = "book") -> str:
        return self.begun(flow)[-1].key


@contextmanager
def box_office(*, parent=(), do=(), has_sql=False, has_fix=False, frees_rows=False):
    """`parent` and `do` have further arguments of those flows."""

    def flow(run, services, **more):
        return Flow(input=Script, run=run, services=services, **{"name": run.__name__} | more)

    services = [Bank(), Courier(), Seats(), *[Tables("tables", "READ COMMITTED")] * has_sql]
    services[2].frees_rows_in_outages = frees_rows
    booking = Subflow(do=flow(book, services, **dict(do)), undo=flow(refund, services))
    flows = [
        flow(order, [*services, booking], **dict(parent)),
        flow(start, [], example=lambda _: {"words": ""}),
        *[flow(book_without_bugs, services, name="book", version=2)] * has_fix,
    ]
    with opened(App(flows=flows)) as office:
        yield office


@contextmanager
def opened(app):
    World.is_healed, World.keys = False, defaultdict(set)
    books = Simulator(Workload(app, "start"), empty=with_empty_databases(app)).books
    cluster = BoxOffice(books, [], [], {}, 2)
    with closing(cluster.stores):
        cluster.boot()
        yield cluster
        cluster.stop()
