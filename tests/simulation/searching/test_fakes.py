"""Tests without other teams' services, and scenarios that end before their flows do."""

from contextlib import suppress
from dataclasses import replace
from datetime import UTC, datetime, timedelta

import pytest
from pydantic import BaseModel

from raytx import (
    Abort,
    App,
    Call,
    DatabaseService,
    DefiniteError,
    Event,
    Flow,
    NotYet,
    Refused,
    SerializableService,
    Service,
    SqlService,
    State,
    StepError,
    Tx,
    Web,
    WebService,
)
from raytx.testing import check_app, given, provider_books, with_fakes
from raytx.testing.run_all import CheckPlan, run_all
from samples import sample
from simulation.short_forms import sampled_faults

DAY = timedelta(days=1)
PAST = datetime(2000, 1, 1, tzinfo=UTC)
# What a scenario reports for a step that has not run.
NOT_RUN = ""

# How a step of a script should go.
REFUSES = "no"  # the handler refuses
BUSY = "busy"  # the handler answers `NotYet`
DOWN = "down"  # the handler raises a connection error
BUG = "bug"  # the handler raises a `KeyError`
TWICE = "twice"  # the flow runs the step twice at once
UNDONE = "undone"  # the flow aborts the attempt after the step


class Script(BaseModel):
    """A step is "wait", a handler's name, or a handler's name and how the step should go."""

    steps: list[str | tuple[str, str]] = []
    child_steps: list[str | tuple[str, str]] = []


class Shop(WebService):
    name = "shop"

    def transact_buy(self, web: Web, how: str) -> None: ...

    def transact_look(self, web: Web, how: str) -> None: ...


class OpenShop(Shop):
    name = "open"
    stays_open = True
    connections_max = 2


class Tables(DatabaseService):
    name = "tables"
    transaction_isolation = "READ COMMITTED"

    def transact_buy(self, db, how: str) -> None: ...

    def transact_look(self, db, how: str) -> None: ...


class Archive(SqlService):
    name = "archive"

    def perform_tell(self, db, how: str) -> None: ...


def act(how):
    if error := {DOWN: ConnectionError, BUG: KeyError}.get(how):
        raise error
    return {REFUSES: Refused("NO"), BUSY: NotYet(BUSY)}.get(how)


class Fake(SerializableService):
    read_only = ("look",)

    def __init__(self, name="shop"):
        self.name = name
        super().__init__()

    def transact_buy(self, state: State, how: str) -> Refused | None:
        state.add("bought", 1)
        return act(how)

    def transact_look(self, state: State, how: str) -> None: ...


class FakeArchive(Service):
    name = "archive"

    async def perform_tell(self, call: Call, how: str) -> NotYet | None:
        return act(how)


class Card(Service):
    name = "card"

    async def prepare_pay(self, call: Call, how: str) -> NotYet | None:
        if not how:
            provider_books().hold(call.reference, call.idempotency_key)
        return act(how)

    async def commit_pay(self, call: Call, how: str, result: None) -> None:
        provider_books().capture(call.reference, call.idempotency_key)

    async def rollback_pay(self, call: Call, how: str, result: None) -> None:
        provider_books().release(call.reference, call.idempotency_key)


async def follow(tx: Tx, script: Script) -> None:
    if script.child_steps:
        tx.start("follow", Script(steps=script.child_steps), key="child")
    for item in script.steps:
        step, how = (item, "") if isinstance(item, str) else item
        if step == "wait":
            await tx.wait(go, timeout=3 * DAY)
        elif step == "archive.tell":
            tx.after_commit(step, how)
        elif how == TWICE:
            await tx.gather(tx.step(step, ""), tx.step(step, ""))
        else:
            with suppress(StepError, Abort):
                async with tx.attempt():
                    await tx.step(step, how)
                    if how == UNDONE:
                        raise Abort("UNDONE")


def flow_of(name, steps):
    example = (lambda _: Script(steps=steps)) if steps else None
    return Flow(
        name=name, input=Script, run=follow, services=services, events=[go], example=example
    )


go = Event("go", Script)
real_shop = Shop()
own_service = Fake("own")
services = [real_shop, OpenShop(), Tables(), Archive(), Card(), own_service]
local = flow_of("local", ["own.buy"])
remote = flow_of("remote", ["shop.buy"])
real = App(services, [flow_of("follow", []), local, remote])
faked = with_fakes(real, Fake(), Fake("open"), Fake("tables"), FakeArchive())
pair = [real_shop, own_service]
small = App(pair, [replace(flow, services=pair) for flow in (local, remote)])
small_faked = with_fakes(small, Fake())


def scenario(steps=(), app=faked, *, child_steps=(), **options):
    return given(app).submitted("follow", Script(steps=steps, child_steps=child_steps), **options)


@pytest.mark.parametrize(
    ("steps", "code"),
    [
        (["shop.look", "shop.look", "shop.buy", "archive.tell"], ""),
        ([("shop.buy", REFUSES), ("shop.buy", UNDONE), "shop.buy"], ""),
        (["open.buy", "open.look", ("open.buy", TWICE), ("tables.buy", TWICE)], ""),
        (["shop.buy", "shop.buy"], "E_SERVICE_DEFINITION"),
        (["shop.buy", "card.pay", "shop.look"], "E_SERVICE_DEFINITION"),
        ([("shop.buy", TWICE)], "E_SERVICE_DEFINITION"),
        (["shop.look", "wait"], "E_FLOW_FAILED"),
        (["open.buy", "wait"], "E_FLOW_FAILED"),
        (["tables.buy", "card.pay", "own.buy", "wait"], "E_FLOW_FAILED"),
        (["own.buy", "wait"], "E_WAIT_TIMEOUT"),
    ],
)
def test_a_fake_keeps_the_limits_of_its_service(steps, code):
    scenario(steps).expect("ABORTED" if code else "COMMITTED", code)


@pytest.mark.parametrize(
    ("steps", "says"),
    [(["shop.buy", "wait"], "cannot wait after"), (["shop.buy", "shop.buy"], "stays_open")],
)
def test_a_broken_limit_fails_a_child_and_the_contract_check(steps, says):
    with pytest.raises(AssertionError, match=says) as raised:
        scenario(child_steps=steps).lasting(DAY).run()
    assert str(raised.value).splitlines()[0].count("test_fakes.py, line") == 1
    app = with_fakes(App(services, [flow_of("one", steps)]), Fake())
    assert says in str(check_app(app, examples=1, cases=1)[-1].findings[0])


def other_request(self, state: State, how: int) -> None: ...


def other_result(self, state: State, how: str) -> int: ...


@pytest.mark.parametrize(
    ("name", "members", "says"),
    [
        ("shpo", {}, "the app has only shop"),
        ("card", {}, "derive from Service"),
        ("shop", {"transact_buy": None}, "transact_buy is missing"),
        ("shop", {"transact_buy": other_request}, "must take str and return None"),
        ("shop", {"transact_buy": other_result}, "must take str and return None"),
        ("shop", {"transact_sell": other_result}, "not a handler of Shop"),
        ("shop", {"read_only": "look"}, "read_only must be a list"),
    ],
)
def test_a_fake_must_match_its_service(name, members, says):
    with pytest.raises(DefiniteError, match=says):
        with_fakes(real, type("Wrong", (Fake,), members)(name))


@pytest.mark.parametrize(
    "script",
    [
        {"steps": ["shop.buy"]},
        {"steps": ["tables.buy"]},
        {"steps": ["archive.tell"]},
        {"child_steps": ["own.buy", "shop.look"]},
    ],
)
def test_only_a_flow_that_calls_the_service_needs_a_fake(script):
    app = replace(real, opening=[("follow", {"steps": [one]}) for one in ("shop.buy", "own.buy")])
    assert scenario(["own.buy"], app).expect("COMMITTED").stored("own") == {"bought": 2}
    with pytest.raises(DefiniteError, match="with_fakes"):
        scenario(app=app, **script).run()


def test_the_fixtures_leave_out_a_service_without_settings(raytx_connect):
    client = raytx_connect(with_fakes(real, FakeArchive(), Fake("tables")))
    assert client.submit(local, {"steps": ["own.buy", "tables.buy"]}).outcome().committed
    assert "RAYTX_SHOP_BASE_URL" in client.submit(local, {"steps": ["shop.buy"]}).outcome().message


def test_the_command_sweeps_flows_with_fakes_and_flows_that_need_none():
    parts = ("sweep", "simulator", *sample([], long=["contract"]))
    for flow, app in ("local", "small"), ("remote", "small_faked"):
        paths = f"{__name__}:{flow}", f"{__name__}:{app}"
        with sampled_faults():
            results = run_all(CheckPlan(*paths, seeds=sample(2, long=5), pairs=0, parts=parts))
        assert results.ok is True
        assert list(results.sweeps) == [flow]
    for check in (lambda: check_app(real), lambda: run_all(CheckPlan(f"{__name__}:small"))):
        with pytest.raises(DefiniteError, match="with_fakes"):
            check()


@pytest.mark.parametrize(
    "last", ["wait", ("card.pay", DOWN), ("card.pay", BUSY), ("shop.buy", DOWN)]
)
def test_a_scenario_can_end_while_a_flow_has_holds(last):
    first = scenario(["card.pay", "own.buy", last], at=PAST)
    ended = (
        first.submitted(local, {"steps": ["own.buy"]}, after=DAY).lasting(2 * DAY).expect("WAITING")
    )
    assert ended.stored("own") == {"bought": 1}


@pytest.mark.parametrize("how", [DOWN, BUSY])
def test_a_scenario_can_end_before_an_after_commit_step(how):
    scenario([("archive.tell", how)]).lasting(DAY).expect("COMMITTED", tell=NOT_RUN)


@pytest.mark.parametrize("step", ["own.buy", "card.pay", "archive.tell"])
def test_a_bug_is_not_taken_for_an_outage(step):
    with pytest.raises(AssertionError, match="KeyError"):
        scenario(child_steps=[(step, BUG)]).lasting(DAY).run()


def test_nothing_happens_after_the_end():
    signalled = scenario(["wait", "shop.buy"]).signalled(go, after=2 * DAY)
    signalled.lasting(DAY).expect("WAITING")
    assert signalled.expect("COMMITTED").stored("shop") == {"bought": 1}


def test_a_scenario_accepts_what_a_client_accepts():
    app = App(services, [local, replace(local, version=2)])
    given(app).submitted(local, Script(), key=None, deadline_ms=DAY).expect("COMMITTED")
    ended = scenario(child_steps=["own.buy", "wait"]).cancelled("child", after=DAY).run()
    ended.expect("child", "ABORTED", "E_CANCELLED")
    scenario([], at=datetime(2024, 1, 1, tzinfo=UTC)).lasting(DAY).expect("WAITING")
