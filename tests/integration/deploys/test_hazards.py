"""The hazards in whole deployments: flows, clients, sleepers and `raytx status`."""

from contextlib import suppress
from datetime import timedelta
from itertools import product

import pytest
from pydantic import BaseModel

from hazard_modes import HazardMode, check_no_warning, check_refusal
from integration.shop import running
from polling import until
from raytx import (
    Abort,
    App,
    DefiniteError,
    Event,
    Flow,
    NotYet,
    Operator,
    Refused,
    SerializableService,
    Service,
    State,
    StepError,
    TransactionQuery,
    connect,
)
from raytx.testing import Rule, check_app, given
from samples import sample

HERE = "test_hazards.py, line"
modes = pytest.mark.parametrize("mode", HazardMode, ids=lambda mode: mode.name)
go = Event("go", bool)


class Errand(BaseModel):
    way: str = "plain"
    waits: bool = False


class Counter(SerializableService):
    name = "counter"

    def transact_add(self, state: State, n: int) -> None:
        state.add("n", n)

    def transact_fail(self, state: State, n: int) -> None:
        raise Abort("WRONG_PLACE")

    def transact_forget(self, state: State, n: int) -> None:
        state["row"] = {"n": 0}
        state["row"]["n"] += n

    def query_n(self, state: State) -> int:
        return state.get("n", 0)


class Gateway(Service):
    name = "gateway"

    def prepare_fail(self, state: State, n: int) -> None:
        raise Abort("WRONG_PLACE")

    def commit_fail(self, state: State, n: int, result: None) -> None: ...

    rollback_fail = commit_fail


async def errand(tx, given):
    await tx.step("counter.add", 1)
    if given.waits:
        await tx.wait(go, timeout=timedelta(days=1))
    with suppress(StepError):
        if "." in given.way:
            await tx.step(given.way, 1)
        elif given.way == "gather":
            await tx.gather(tx.step("counter.add", 1), tx.step("gateway.fail", 1))
        elif given.way == "attempt":
            async with tx.attempt():
                await tx.step("counter.fail", 1)
    values = {"refusal": Refused("NO"), "not yet": NotYet(), "nested": [(1, Refused("NO"))]}
    return values.get(given.way)


def app_of(*more, way="plain", **options):
    services = [Counter(), Gateway(), *more]

    def example(_):
        return Errand(way=way)

    flow = Flow(
        name="errand", input=Errand, run=errand, services=services, events=[go], example=example
    )
    return App(services, [flow], **options)


plain_app = app_of()


WAYS = ["refusal", "not yet", "counter.fail", "gateway.fail", "gather", "attempt"]


@pytest.mark.parametrize(
    ("way", "mode"),
    [
        *product(WAYS, [HazardMode.REFUSED]),
        *product(sample(["refusal", "gather"], long=WAYS), [HazardMode.ALLOWED]),
    ],
)
def test_a_flows_hazard_aborts_a_submitted_order_and_fails_the_contract_check(tmp_path, way, mode):
    is_returned = way in ("refusal", "not yet")
    name = "errand.returned_refusal" if is_returned else "errand.caught_mistake"
    app = app_of(way=way, **mode.options(name))
    is_refused = mode is HazardMode.REFUSED
    with connect(tmp_path, app=app, in_process=True) as client:
        outcome = client.submit("errand", Errand(way=way)).applied().answer()
        assert client.query("counter", "n").answer() == outcome.committed == (not is_refused)
    given(app).submitted("errand", Errand(way=way)).expect(outcome.status)
    report = check_app(app, services=["counter"], examples=1, cases=0)[-1]
    assert report.ok is not is_refused
    check_no_warning(name, report.notes)
    if is_refused:
        assert outcome.code == ("E_FLOW_FAILED" if is_returned else "E_SERVICE_DEFINITION")
        check_refusal(name, outcome.message, HERE)
        check_refusal(name, report.findings[0].told)


@modes
def test_a_refusal_inside_a_flows_value_fails_only_the_contract_check(mode):
    app = app_of(way="nested", **mode.options("errand.returned_refusal"))
    given(app).submitted("errand", Errand(way="nested")).expect("COMMITTED")
    report = check_app(app, services=["counter"], examples=1, cases=0)[-1]
    assert ("the flow returned Refused" in str(report)) is (mode is HazardMode.REFUSED)


@pytest.mark.parametrize("way", ["refusal", "counter.fail"])
def test_a_sleeper_is_parked_and_continues_after_a_deploy(tmp_path, way):
    def deployed(**options):
        return connect(tmp_path, app=app_of(**options), in_process=True)

    def order(key):
        return client.submit("errand", Errand(way=key, waits=True), key=key)

    with deployed(allow=["returned_refusal", "caught_mistake"]) as client:
        assert all(order(key).waiting().answer() for key in ("plain", way))
    with deployed() as client:
        for key in ("plain", way):
            client.signal(go, True, key=key).answer()
        assert order("plain").applied().answer().committed
        until(lambda: len(client.transactions(TransactionQuery(parked=True)).answer()), 1)
        assert client.query("counter", "n").answer() == 1
    if way == "refusal":
        with deployed(allow=["errand.returned_refusal"]) as client:
            Operator(client).retry(TransactionQuery(parked=True), who="test")
            assert order(way).applied().answer().committed
            assert client.query("counter", "n").answer() == 2


def test_a_mistake_that_a_sleeper_has_caught_replays_when_it_is_no_longer_allowed(tmp_path):
    async def early(tx, _given):
        with suppress(StepError):
            await tx.step("gateway.fail", 1)
        await tx.wait(go, timeout=timedelta(days=1))

    flow = Flow(name="early", input=Errand, run=early, services=[Gateway()], events=[go])
    lenient = App(flow.services, [flow], allow=["early.caught_mistake"])
    with connect(tmp_path, app=lenient, in_process=True) as client:
        assert client.submit(flow, Errand(), key="k").waiting().answer()
    with connect(tmp_path, app=App(flow.services, [flow]), in_process=True) as client:
        client.signal(go, True, key="k").answer()
        assert client.submit(flow, Errand(), key="k").outcome().committed


@modes
def test_an_unread_refusal_is_raised_at_the_end_of_the_block(tmp_path, caplog, mode):
    raised = []
    try:
        with connect(
            tmp_path, app=app_of(**mode.options("unread_refusal")), in_process=True
        ) as client:
            client.submit("errand", Errand(), key="k").outcome()
            client.signal(go, True, key="k")
            client.submit("errand", Errand(way="other"), key="k")
    except DefiniteError as error:
        raised.append(error.code)
        check_refusal("unread_refusal", error.message, "1 of this client's requests")
    assert raised == (["E_KEY_CONFLICT"] if mode is HazardMode.REFUSED else [])
    assert ("E_KEY_CONFLICT" in caplog.text) is (mode is HazardMode.REFUSED)
    assert "E_TOO_LATE" in caplog.text


@modes
def test_an_unstored_change_fails_a_scenario_and_the_contract_check(mode):
    name = "counter.unstored_change"
    app = app_of(way="counter.forget", **mode.options(name))
    status = "ABORTED" if mode is HazardMode.REFUSED else "COMMITTED"
    given(app).submitted("errand", Errand(way="counter.forget")).expect(status)
    report = check_app(app, services=["counter"], examples=1)[0]
    check_no_warning(name, report.notes)
    broken_rules = [Rule.STORES] if mode is HazardMode.REFUSED else []
    assert [one.rule for one in report.findings] == broken_rules


@pytest.mark.parametrize("in_process", [True, pytest.param(False, marks=pytest.mark.needs_ray)])
def test_an_unstored_change_aborts_its_order(request, tmp_path, in_process):
    app = f"{__name__}:plain_app"
    if not in_process:
        request.getfixturevalue("head")
    with (
        connect(tmp_path, app=app, in_process=True)
        if in_process
        else running(tmp_path, app) as client
    ):
        outcome = client.submit("errand", Errand(way="counter.forget")).applied().answer()
        assert client.query("counter", "n").answer() == 0
    check_refusal("counter.unstored_change", outcome.message, HERE)
