"""Orders that run a script of steps, either directly or in a subflow."""

from collections import defaultdict
from contextlib import closing, contextmanager, suppress
from dataclasses import replace
from datetime import timedelta
from typing import NamedTuple, cast

from pydantic import BaseModel

from raytx import (
    Abort,
    App,
    Call,
    DatabaseService,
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
from raytx.testing import Simulator, Workload
from raytx.testing.simulation.sweeps.scripted_cluster import ProviderFault
from raytx.wire.messages import ActKind
from raytx.wire.records import Act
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


class Action(BaseModel):
    """One thing that an order does. Build it with the functions and constants below."""

    kind: str
    name: str = ""
    seconds: int = 0
    limit: str = ""
    other_seat: str = ""


def sleep_s(seconds: int) -> Action:
    return Action(kind="sleep", seconds=seconds)


def take_seat(seat: str, *, otherwise: str = "") -> Action:
    return Action(kind="take", name=seat, other_seat=otherwise)


def take_seat_or_abort(seat: str) -> Action:
    return Action(kind="take or abort", name=seat)


def with_timeout(call: Action) -> Action:
    return call.model_copy(update={"limit": "timeout"})


def without_retries(call: Action) -> Action:
    return call.model_copy(update={"limit": "once"})


# The courier gets this call, and the bank gets the others.
SHIP = Action(kind="call", name="ship")
PAY = Action(kind="call", name="pay")
CHECK_CARD = Action(kind="call", name="check")
# These calls have their trouble until `World.is_healed`.
DECLINED_CALL = Action(kind="call", name="decline")
POLLED_CALL = Action(kind="call", name="poll")
RAISING_CALL = Action(kind="call", name="raise")
CALL_IN_OUTAGE = Action(kind="call", name="down")
VIOLATING_CALL = Action(kind="call", name="violate")
SHIP_IF_POSSIBLE = Action(kind="ship if possible")
PAY_AND_SHIP_TOGETHER = Action(kind="pay and ship")
# Both are SQL steps. After `INSERT`, the calls send its generated id, which changes in a rerun.
INSERT = Action(kind="insert")
SQL_WRITE = Action(kind="write")
# The flow itself raises these until `World.is_healed`.
ABORT = Action(kind="abort")
BUG = Action(kind="bug")


class Script(BaseModel):
    actions: list[Action] = []
    key: str = "order"
    kind: str = "submitted"
    in_subflow: bool = True
    catches: bool = False
    # The actions of the subflow's undo. If there are any, the order aborts after its subflow.
    undo: list[Action] = []


class World:
    """Every trouble lasts until `is_healed`. `keys` has each order's keys for each call."""

    is_healed: bool
    keys: defaultdict[tuple[str, str], set[str]]


class Bank(Service):
    name = "bank"
    call_ms_max = 500
    rate_limit = None

    async def prepare_call(self, call: Call, what: tuple[str, str, int]) -> NotYet | Refused | None:
        World.keys[what[:2]].add(call.reference)
        trouble = "" if World.is_healed else what[1]
        if trouble == "raise":
            raise KeyError("broken")
        if trouble == "down":
            raise ConnectionError("refused")
        return {"poll": NotYet("clearing", 2_000), "decline": Refused("DECLINED")}.get(trouble)

    async def commit_call(self, call: Call, what: tuple[str, str, int], result: None) -> None: ...

    async def rollback_call(self, call: Call, what: tuple[str, str, int], result: None) -> None: ...


class Courier(Bank):
    name = "courier"
    call_ms_max = 60_000
    rate_limit = RateLimit(calls_per_s=50)


class Seats(SerializableService):
    name = "seats"

    def transact_take(self, state: State, seat: str) -> None:
        state[seat] = state.get(seat, 0) + 1


async def book(tx: Tx, script: Script) -> Script:
    generated_id = 0
    for action in script.actions:
        match action.kind:
            case "sleep":
                await tx.sleep(timedelta(seconds=action.seconds))
            case "take" | "take or abort":
                await _take(tx, action)
            case "insert":
                generated_id = (await tx.step("tables.run", Program(ops=[Op("insert", "")]))).digest
            case "write":
                await tx.step("tables.run", Program(ops=[Op("insert", "")]))
            case "ship if possible":
                with suppress(StepError):
                    await tx.step("courier.call", (script.key, "ship", 0))
            case "pay and ship":
                first = tx.step("bank.call", (script.key, "pay", 0))
                await tx.gather(first, tx.step("courier.call", (script.key, "ship", 0)))
            case "call":
                handler = "courier.call" if action.name == "ship" else "bank.call"
                request = script.key, action.name, generated_id
                await tx.step(handler, request, name=action.name, **_LIMITS[action.limit])
            case "abort" | "bug" if not World.is_healed:
                raise Abort("NO") if action == ABORT else KeyError("bug")
    return script


async def _take(tx: Tx, action: Action) -> None:
    try:
        await tx.step("seats.take", action.name)
    except StepError:
        if action.kind == "take or abort":
            raise Abort("TAKEN") from None
        if not action.other_seat:
            raise
        await tx.step("seats.take", action.other_seat)


async def book_without_bugs(tx: Tx, script: Script) -> Script:
    actions = [action for action in script.actions if action != BUG]
    return await book(tx, script.model_copy(update={"actions": actions}))


async def refund(tx: Tx, script: Script) -> None:
    await book(tx, script.model_copy(update={"actions": script.undo}))


async def refund_without_bugs(tx: Tx, script: Script) -> None:
    await book_without_bugs(tx, script.model_copy(update={"actions": script.undo}))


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


class Watched(NamedTuple):
    state: str
    taken_s: int


class BoxOffice(Driven):
    def order(
        self, actions: list[Action], kind: str = "submitted", *, then_s: float = 0.3, **more
    ) -> None:
        script = Script(actions=actions, kind=kind, **more)
        flow = "start" if kind == "started" else "order"
        self.submit(flow, script, f"start {script.key}" if kind == "started" else script.key)
        if kind == "late":
            self.run_for(100)
            self.skip_to(self.wall_ms + 3_600_000)
            self.run_for(1_000)
        self.run_for(round(then_s * 1_000))

    def rival(self, actions: list[Action], then_s: float = 1.5) -> None:
        self.order(actions, "started", key="rival", in_subflow=False, then_s=then_s)

    def disturb_courier(self, fault: str) -> None:
        self.pending[ProviderFault("courier", fault, nth=1, after_ms=70_000)] = 1

    def deploy(self, *versions: int) -> None:
        """Restart with these versions of `book` and `refund`. Only version 1 has bugs."""
        subflow = cast(Service, self.app.by_service["book"])
        others = [flow for flow in self.app.flows if flow.name not in ("book", "refund")]
        children = [
            replace(child, version=version, run=child.run if version == 1 else FIXES[child.name])
            for child in subflow.raytx_flows
            for version in versions
        ]
        self.app = App(self.app.services, [*others, *children])
        self.restart()

    def pin(self, version: int) -> None:
        act = Act(
            transaction="",
            kind=ActKind.PIN,
            who="operator",
            reason="",
            at_ms=self.wall_ms,
            flow="book",
            version=version,
        )
        self.run_as(self.client, self.client.pause, act)
        self.run_for(100)

    def state(self, key: str = "order") -> str:
        """Return the order's value or code, or else "parked" or "waits"."""
        stored = self.stored(key)
        if (decided := stored.decided) is None:
            return "parked" if stored.parked else "waits"
        order = cast(Flow, self.app.flow_named("order"))
        return decided.code or order.read_value(decided.flow.value)

    def watch(self, seconds: int) -> Watched:
        """Run until the order is decided or parked, and return its state and the time taken."""
        taken_s = 0
        while self.state() == "waits" and taken_s < seconds:
            self.run_for(1_000)
            taken_s += 1
        return Watched(self.state(), taken_s)

    def heal(self) -> str:
        World.is_healed = True
        self.check()
        return self.state()

    def keys(self, call: str = "pay") -> int:
        """Count the idempotency keys under which the order has made a call."""
        return len(World.keys["order", call])

    def child(self, flow: str = "book") -> str:
        return self.begun(flow)[-1].key


@contextmanager
def box_office(*, parent=(), do=(), has_sql=False, has_fix=False, frees_rows=False):
    """`parent` and `do` have further arguments of those flows."""

    def flow(run, services, **more):
        return Flow(input=Script, run=run, services=services, **{"name": run.__name__} | more)

    services = [Bank(), Courier(), Seats()]
    if has_sql:
        services.append(Tables("tables", "READ COMMITTED"))
    cast(DatabaseService, services[2]).frees_rows_in_outages = frees_rows
    booking = Subflow(do=flow(book, services, **dict(do)), undo=flow(refund, services))
    flows = [
        flow(order, [*services, booking], **dict(parent)),
        flow(start, [], example=lambda _: Script()),
    ]
    if has_fix:
        flows.append(flow(book_without_bugs, services, name="book", version=2))
    with opened(App(flows=flows)) as office:
        yield office


@contextmanager
def opened(app):
    World.keys = defaultdict(set)
    World.is_healed = False
    books = Simulator(Workload(app, "start"), empty=with_empty_databases(app)).books
    cluster = BoxOffice(books, [], [], {}, 2)
    with closing(cluster.stores):
        cluster.boot()
        yield cluster
        cluster.stop()
