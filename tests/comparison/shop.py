"""Runs a workload in simulated time. The previous release must also have the names used here."""

import inspect
from collections import Counter, defaultdict
from contextlib import AbstractContextManager, nullcontext
from dataclasses import dataclass, field
from datetime import UTC, datetime, timedelta
from functools import partial
from itertools import count
from unittest.mock import patch

import httpx2
from pydantic import BaseModel

import raytx
from raytx import (
    Abort,
    App,
    Call,
    Flow,
    NotYet,
    RateLimit,
    Refused,
    SerializableService,
    Service,
    Settings,
    State,
    StepError,
    Tx,
)
from raytx.testing import Ended, Options, Scenario, given
from tests.comparison.figures import Figures
from tests.comparison.orders import (
    NO_CALLER,
    OVER_QUOTA,
    STOCK,
    Action,
    Goal,
    Order,
    Verb,
    Workload,
)

BEGIN = datetime(2030, 1, 1, tzinfo=UTC)
# An operator cancels the orders that are still open then. The simulator fails on a parked one.
GIVE_UP = timedelta(seconds=300)
FAILURE_CHARACTERS_MAX = 300


class Script(BaseModel):
    key: str
    actions: tuple[Action, ...] = ()
    is_stamped: bool = False


class Starts(BaseModel):
    scripts: list[Script]
    is_delayed: bool


class Request(BaseModel):
    """`basis` is the order's latest key or id, so an order that gets another one calls again."""

    order: str
    action: Action
    basis: str


@dataclass
class Outside:
    """What the providers have seen. Handlers have no clock, so a flow sets `now_s` every second."""

    mails_per_s: int
    now_s: int = 0
    is_repaired: bool = False
    charges: defaultdict[str, set[str]] = field(default_factory=lambda: defaultdict(set))
    settled_s: dict[str, int] = field(default_factory=dict)
    mailed_s: dict[str, int] = field(default_factory=dict)
    mail_requests: Counter[int] = field(default_factory=Counter)


class Books(SerializableService):
    name = "books"

    def transact_write(self, state: State, key: str) -> int:
        state[key] = state.get(key, 0) + 1
        return state[key]

    def transact_take(self, state: State, item: str) -> Refused | None:
        if state.get(item, 0) == STOCK:
            return Refused("SOLD_OUT")
        state[item] = state.get(item, 0) + 1
        return None


class OtherBooks(Books):
    name = "other_books"


class Database(SerializableService):
    """Stands in for a `DatabaseService`, which `given` cannot run. A rerun gets a new id."""

    name = "database"
    frees_rows_in_outages = True

    def __init__(self) -> None:
        super().__init__()
        self._sequence = count(1)

    def transact_insert(self, state: State, order: str) -> int:
        state[order] = True
        return next(self._sequence)


class Provider(Service):
    # The simulator adds a latency of up to `call_ms_max` to each request.
    name = "provider"
    call_ms_max = 100

    def __init__(self, outside: Outside) -> None:
        super().__init__()
        self._outside = outside

    async def prepare_call(self, call: Call, request: Request) -> NotYet | Refused | None:
        outside = self._outside
        action = request.action
        if action.verb is Verb.PAY_BROKEN and not outside.is_repaired:
            raise ConnectionError("down")
        if action.verb in (Verb.PAY, Verb.PAY_BROKEN, Verb.PAY_LIMITED, Verb.DECLINE):
            outside.charges[request.order].add(call.reference)
        if action.ms and call.attempt == 1:
            # A handler's own sleep would take no simulated time.
            return NotYet("slow", retry_after_ms=action.ms)
        outside.is_repaired |= action.verb in (Verb.REPAIR, Verb.REPAIR_ELSEWHERE)
        if action.verb is Verb.CALL_BROKEN and not outside.is_repaired:
            raise ConnectionError("down")
        return Refused("DECLINED") if action.verb is Verb.DECLINE else None

    async def commit_call(self, call: Call, request: Request, result: None) -> None:
        self._outside.settled_s[request.order] = self._outside.now_s

    async def rollback_call(self, call: Call, request: Request, result: None) -> None:
        self._outside.settled_s[request.order] = self._outside.now_s


class LimitedProvider(Provider):
    name = "limited_provider"
    rate_limit = RateLimit(calls_per_s=20)


class Mailer(Service):
    name = "mailer"
    call_ms_max = 100

    def __init__(self, outside: Outside) -> None:
        super().__init__()
        self._outside = outside

    async def perform_send(self, call: Call, request: Request) -> None:
        outside = self._outside
        if request.action.key == OVER_QUOTA:
            if not outside.is_repaired:
                _reject(retry_after_s=60)
            return
        outside.mail_requests[outside.now_s] += 1
        if 0 < outside.mails_per_s < outside.mail_requests[outside.now_s]:
            _reject(retry_after_s=1)
        outside.mailed_s.setdefault(request.order, outside.now_s)


def _reject(retry_after_s: int) -> None:
    request = httpx2.Request("POST", "http://mail.invalid")
    headers = {"Retry-After": str(retry_after_s)}
    httpx2.Response(429, headers=headers, request=request).raise_for_status()


def simulate(workload: Workload) -> Figures:
    outside = Outside(workload.mails_per_s)
    try:
        with _breakers_for(workload):
            ended = _scenario(workload, outside).run()
    except AssertionError as error:
        return Figures(failure=str(error).partition("\n")[0][:FAILURE_CHARACTERS_MAX])
    return _figures(workload, outside, ended)


async def follow(tx: Tx, script: Script) -> None:
    basis = ""
    for place, action in enumerate(script.actions):
        if action.verb is Verb.SUBFLOW:
            rest = Script(key=script.key, actions=script.actions[place + 1 :])
            await _step_or_other(tx, "inner.prepare", rest, action.other)
            break
        basis = await _act(tx, Request(order=script.key, action=action, basis=basis)) or basis
    if script.is_stamped:
        tx.start("stamp", Script(key=script.key), key=f"stamp/{script.key}")


async def inner(tx: Tx, script: Script) -> Script:
    await follow(tx, script)
    return script


async def start(tx: Tx, starts: Starts) -> None:
    at = tx.now + timedelta(seconds=1) if starts.is_delayed else None
    for script in starts.scripts:
        tx.start("follow", script, key=script.key, at=at)


async def stamp(tx: Tx, script: Script) -> float:
    """Return the time at which the parent committed."""
    return (tx.now - BEGIN).total_seconds()


async def _step_or_other(tx: Tx, operation: str, request: BaseModel, other: str) -> None:
    try:
        await tx.step(operation, request)
    except StepError:
        if not other:
            raise
        await tx.step("books.write", other)


async def _act(tx: Tx, request: Request) -> str:
    """Run an action, and return the new basis of the order's calls, if there is one."""
    action = request.action
    match action.verb:
        case Verb.WRITE | Verb.WRITE_OR_ABORT | Verb.TAKE:
            return await _first_or_other(tx, action)
        case Verb.GATHER:
            first = tx.step(_operation(action), action.key)
            second = tx.step(_operation(action), action.other, timeout=_timeout(action))
            await tx.gather(first, second)
        case Verb.INSERT:
            return str(await tx.step("database.insert", request.order))
        case Verb.SLEEP:
            await tx.sleep(timedelta(milliseconds=action.ms))
        case Verb.PAY_BROKEN:
            await _step_or_other(tx, _operation(action), request, action.other)
        case Verb.MAIL:
            tx.after_commit(_operation(action), request)
        case _:
            await tx.step(_operation(action), request)
    return ""


async def _first_or_other(tx: Tx, action: Action) -> str:
    try:
        await tx.step(_operation(action), action.key, timeout=_timeout(action))
    except StepError:
        if action.verb is Verb.WRITE_OR_ABORT:
            raise Abort("BUSY") from None
        if not action.other:
            raise
        await tx.step(_operation(action), action.other)
        return action.other
    return action.key


def _timeout(action: Action) -> timedelta | None:
    return timedelta(milliseconds=action.ms) if action.ms else None


def _operation(action: Action) -> str:
    if action.verb in (Verb.WRITE, Verb.WRITE_OR_ABORT, Verb.GATHER):
        return "other_books.write" if action.key.isupper() else "books.write"
    return {
        Verb.TAKE: "books.take",
        Verb.INSERT: "database.insert",
        Verb.MAIL: "mailer.send",
        Verb.PAY_LIMITED: "limited_provider.call",
        Verb.REPAIR_ELSEWHERE: "limited_provider.call",
    }.get(action.verb, "provider.call")


def _uses(workload: Workload, verb: Verb) -> bool:
    return any(action.verb is verb for order in workload.orders for action in order.actions)


def _breakers_for(workload: Workload) -> AbstractContextManager[object]:
    """`given` turns circuit breakers off, but they decide what an outage does to payments."""
    if not _uses(workload, Verb.PAY_BROKEN):
        return nullcontext()
    with_breakers = partial(Options, breaker_failures=Settings().breaker_failures)
    cluster = inspect.getmodule(Scenario).ScriptedCluster
    return patch.object(inspect.getmodule(cluster), "Options", with_breakers)


def _app(workload: Workload, outside: Outside) -> App:
    async def tick(tx: Tx, script: Script) -> None:
        outside.now_s = int((tx.now - BEGIN).total_seconds())

    actions = [action for order in workload.orders for action in order.actions]
    used = {_operation(action).partition(".")[0] for action in actions}
    if any(action.other and action.verb in (Verb.PAY_BROKEN, Verb.SUBFLOW) for action in actions):
        used.add(Books.name)
    providers = Provider(outside), LimitedProvider(outside), Mailer(outside)
    # Even an idle service costs the simulator time.
    services = [one for one in (Books(), OtherBooks(), Database(), *providers) if one.name in used]
    children = []
    if _uses(workload, Verb.SUBFLOW):
        do = Flow(name="inner", input=Script, run=inner, services=services)
        children = [do, Flow(name="undo", input=Script, run=stamp, services=[])]
        services = [*services, raytx.Subflow(do=do, undo=children[1])]
    flows = [
        Flow(name="follow", input=Script, run=follow, services=services),
        Flow(name="start", input=Starts, run=start, services=[]),
        Flow(name="stamp", input=Script, run=stamp, services=[]),
        Flow(name="tick", input=Script, run=tick, services=[]),
        *children,
    ]
    return App(services=services, flows=flows)


def _scenario(workload: Workload, outside: Outside) -> Scenario:
    scenario = given(_app(workload, outside), shards=workload.shards, now=BEGIN)
    started: defaultdict[float, list[Script]] = defaultdict(list)
    for key, order in _by_key(workload).items():
        script = Script(key=key, actions=order.actions, is_stamped=order.goal is Goal.COMMIT)
        if order.deadline_s == NO_CALLER:
            started[order.at_s].append(script)
        else:
            after = timedelta(seconds=order.at_s)
            deadline_ms = 1_000 * order.deadline_s
            scenario = scenario.submitted(
                "follow", script, key=key, after=after, deadline_ms=deadline_ms
            )
        if order.goal is not Goal.NONE:
            scenario = scenario.cancelled(key, after=GIVE_UP)
    for at_s, scripts in started.items():
        starts = Starts(scripts=scripts, is_delayed=workload.delays_starts)
        scenario = scenario.submitted("start", starts, after=timedelta(seconds=at_s))
    for second in range(1, workload.clock_s + 1):
        scenario = scenario.submitted("tick", Script(key=""), after=timedelta(seconds=second))
    for nth in workload.crashes:
        scenario = scenario.crash("shard-0", "at a stage", nth=nth)
    return scenario


def _figures(workload: Workload, outside: Outside, ended: Ended) -> Figures:
    keys: defaultdict[Goal, list[str]] = defaultdict(list)
    for key, order in _by_key(workload).items():
        keys[order.goal].append(key)
    committed = (key for key in keys[Goal.COMMIT] if ended.outcome(key) == "COMMITTED")
    commits_s = [round(ended.value(f"stamp/{key}"), 1) for key in committed]
    commits_s += [outside.mailed_s[key] for key in keys[Goal.MAIL] if key in outside.mailed_s]
    charges = [len(calls) for calls in outside.charges.values()]
    return Figures(
        tuple(sorted(commits_s)),
        sum(charges) + outside.mail_requests.total(),
        max(charges, default=0),
        max((outside.settled_s.get(key, 0) for key in keys[Goal.ABORT]), default=0),
    )


def _by_key(workload: Workload) -> dict[str, Order]:
    return {f"order-{number}": order for number, order in enumerate(workload.orders)}
