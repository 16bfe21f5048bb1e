"""An edition in whole deployments: flows, clients, sleepers and the preview in `raytx status`."""

import json
from contextlib import suppress
from dataclasses import replace
from datetime import timedelta

import pytest
from pydantic import BaseModel
from typer.testing import CliRunner

from hazard_modes import EditionMode, check_refusal
from polling import until
from raytx import (
    Abort,
    App,
    Call,
    DefiniteError,
    Event,
    Flow,
    Operator,
    Refused,
    SerializableService,
    Service,
    State,
    StepError,
    TransactionQuery,
    connect,
)
from raytx.actors import shop
from raytx.cli.main import cli
from raytx.testing import Rule, check_app, given, with_fakes

HERE = "test_editions.py, line"
modes = pytest.mark.parametrize("mode", EditionMode, ids=lambda mode: mode.name)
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


class Limited(Service):
    name = "limited"
    rate_limit = 20

    async def perform_send(self, call: Call, n: int) -> None: ...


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
    return Refused("NO") if given.way == "refusal" else None


def app_of(*more, way="plain", **options):
    services = [Counter(), Gateway(), *more]

    def example(_):
        return Errand(way=way)

    flow = Flow(
        name="errand", input=Errand, run=errand, services=services, events=[go], example=example
    )
    return App(services, [flow], **options)


plain_app = app_of(way="refusal")
strict_app = app_of(edition=2027)


@modes
@pytest.mark.parametrize("way", ["refusal", "counter.fail", "gateway.fail", "gather", "attempt"])
def test_a_flows_hazard_aborts_a_submitted_order_and_fails_the_contract_check(tmp_path, way, mode):
    name = "errand.returned_refusal" if way == "refusal" else "errand.caught_mistake"
    app = app_of(way=way, **mode.options(name))
    is_strict = mode is EditionMode.STRICT
    with connect(tmp_path, app=app, in_process=True) as client:
        outcome = client.submit("errand", Errand(way=way)).applied().answer()
        assert client.query("counter", "n").answer() == outcome.committed == (not is_strict)
    given(app).submitted("errand", Errand(way=way)).expect(outcome.status)
    report = check_app(app, services=["counter"], examples=1, cases=0)[-1]
    assert report.ok is not is_strict
    mode.check_warnings(name, report.notes, HERE)
    if is_strict:
        assert outcome.code == ("E_FLOW_FAILED" if way == "refusal" else "E_SERVICE_DEFINITION")
        check_refusal(name, outcome.message, HERE)
        check_refusal(name, report.findings[0].told)


@pytest.mark.parametrize("remedy", [EditionMode.UNDECLARED, EditionMode.ALLOWED])
@pytest.mark.parametrize("way", ["refusal", "counter.fail"])
def test_a_sleeper_is_parked_and_continues_after_a_deploy(tmp_path, way, remedy):
    def deployed(**options):
        return connect(tmp_path, app=app_of(**options), in_process=True)

    def order(key):
        return client.submit("errand", Errand(way=key, waits=True), key=key)

    with deployed() as client:
        assert all(order(key).waiting().answer() for key in ("plain", way))
    with deployed(edition=2027) as client:
        for key in ("plain", way):
            client.signal(go, True, key=key).answer()
        assert order("plain").applied().answer().committed
        until(lambda: len(client.transactions(TransactionQuery(parked=True)).answer()), 1)
        assert client.query("counter", "n").answer() == 1
    if way == "refusal":
        with deployed(**remedy.options("errand.returned_refusal")) as client:
            Operator(client).retry(TransactionQuery(parked=True), who="test")
            assert order(way).applied().answer().committed
            assert client.query("counter", "n").answer() == 2


def test_a_mistake_that_a_sleeper_has_caught_earlier_replays_under_the_edition(tmp_path):
    async def early(tx, _given):
        with suppress(StepError):
            await tx.step("gateway.fail", 1)
        await tx.wait(go, timeout=timedelta(days=1))

    flow = Flow(name="early", input=Errand, run=early, services=[Gateway()], events=[go])
    with connect(tmp_path, app=App(flow.services, [flow]), in_process=True) as client:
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
    assert raised == (["E_KEY_CONFLICT"] if mode is EditionMode.STRICT else [])
    assert ("E_KEY_CONFLICT" in caplog.text) is not mode.value[1]
    assert "E_TOO_LATE" in caplog.text


@pytest.mark.parametrize("app", [shop.app, with_fakes(shop.app)], ids=["itself", "copy"])
def test_a_released_script_for_the_example_shop_has_not_opted_in(tmp_path, caplog, app):
    assert shop.app.edition == 2027
    with connect(tmp_path, app=app, in_process=True) as client:
        client.submit("place_order", shop.place_order.sample(0), key="k").outcome()
        client.submit("place_order", shop.place_order.sample(1), key="k")
    assert "E_KEY_CONFLICT" in caplog.text


def test_a_released_program_that_extends_the_example_shop_has_not_opted_in():
    async def refuse(tx, errand):
        return Refused("NO")

    flow = Flow(name="own", input=Errand, run=refuse, services=[])
    extended = replace(shop.app, flows=[*shop.app.sagas, flow])
    given(extended).submitted("own", Errand(way="")).expect("COMMITTED")
    assert replace(extended).edition == 2027


@modes
def test_an_unstored_change_fails_only_the_contract_check(mode):
    name = "counter.unstored_change"
    app = app_of(way="counter.forget", **mode.options(name))
    given(app).submitted("errand", Errand(way="counter.forget")).expect("COMMITTED")
    report = check_app(app, services=["counter"], examples=1)[0]
    mode.check_warnings(name, report.notes, HERE)
    broken_rules = [Rule.STORES] if mode is EditionMode.STRICT else []
    assert [one.rule for one in report.findings] == broken_rules


@pytest.mark.parametrize("in_process", [True, pytest.param(False, marks=pytest.mark.slow)])
def test_status_lists_the_hazards_together(tmp_path, in_process):
    def status():
        return CliRunner().invoke(cli, ["status", f"--data={tmp_path}", "--json"]).stdout

    with connect(tmp_path, app=f"{__name__}:careless_app", in_process=in_process) as client:
        for way in ("refusal", "gateway.fail", "counter.forget"):
            assert client.submit("errand", Errand(way=way)).applied().answer().committed
        text = json.dumps(json.loads(status()))
    assert (
        "edition 2027 refuses counter.unstored_change, errand.caught_mistake, "
        "errand.returned_refusal, limited.ignored_setting"
    ) in text
    assert text.count(HERE) >= 2


careless_app = app_of(Limited())


@pytest.mark.parametrize("name", ["plain_app", "strict_app"])
def test_the_test_and_the_doctor_mention_a_missing_edition_once(tmp_path, name):
    for words in (
        ["test", f"{__name__}:{name}", "--only", "contract"],
        ["doctor", "--no-ray", f"--data={tmp_path}", "--app", f"{__name__}:{name}", "--json"],
    ):
        printed = " ".join(CliRunner().invoke(cli, words).stdout.split())
        assert printed.count("add edition=2027") == (name == "plain_app")
        is_listed = "edition 2027 refuses errand.returned_refusal" in printed
        assert is_listed is (name == "plain_app" and "test" in words)
