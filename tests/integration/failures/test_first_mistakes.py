"""A newcomer's first mistakes are explained at once, and `raytx show` tells what happened."""

import json
import subprocess
import sys
from contextlib import suppress
from datetime import timedelta

import pytest
from pydantic import BaseModel
from starlette.testclient import TestClient
from typer.testing import CliRunner

from manual import write_examples
from polling import until
from raytx import (
    Abort,
    App,
    Call,
    DefiniteError,
    Flow,
    NotYet,
    Refused,
    SerializableService,
    Service,
    State,
    StepError,
    Tx,
)
from raytx.cli.main import cli
from raytx.serve import Token, create_app
from raytx.testing import ServiceBench, check_app, check_service, given, provider_books
from samples import sample

RAISED = {
    "abort": Abort,
    "refused": Refused,
    "group": lambda code: ExceptionGroup("", [Abort(code)]),
}


class Plan(BaseModel):
    steps: list[str] = []
    way: str = ""


class Shelf(SerializableService):
    name = "shelf"

    def transact_put(self, state: State, way: str) -> None:
        state.add("lamps", 1)
        if way:
            raise RAISED[way]("NO")

    def transact_deny(self, state: State, way: str) -> Refused | None:
        return Refused("NO")

    def query_all(self, state: State) -> dict[str, int]:
        return dict(state.items())

    def query_worth(self, state: State, sku: str, cents: int) -> str:
        return f"{sku} {cents}"


class Card(Service):
    name = "card"

    async def prepare_pay(self, call: Call, way: str) -> None:
        if way == "later" and call.attempt == 1:
            raise NotYet("later")
        if way in RAISED:
            provider_books().hold(call.reference, call.idempotency_key)
            raise RAISED[way]("NO")

    async def commit_pay(self, call: Call, way: str, result: None) -> None: ...

    async def rollback_pay(self, call: Call, way: str, result: None) -> None:
        provider_books().release(call.reference, call.idempotency_key)


async def strict(tx: Tx, plan: Plan) -> None:
    await tx.step(plan.steps[0], plan.way)


async def lenient(tx: Tx, plan: Plan) -> None:
    for number, step in enumerate(plan.steps):
        with suppress(StepError):
            await (tx.step(step, "", name=f"s{number}") if step else tx.sleep(timedelta()))


async def returns(tx: Tx, plan: Plan):
    await tx.step(shelf.transact_put, "")
    if plan.way:
        raise Refused("NO")
    return Refused("NO")


async def parent(tx: Tx, plan: Plan) -> None:
    tx.start("strict", Plan(steps=["shelf.deny"]), key="refused")
    tx.start("strict", Plan(steps=["shelf.put"], way="abort"), key="broken")
    tx.start("lenient", plan, key="later", at=tx.now + timedelta(days=1))


services = shelf, card = Shelf(), Card()
flows = [
    Flow(name=run.__name__, input=Plan, run=run, services=services)
    for run in (strict, lenient, returns, parent)
]
app = App(services=services, flows=flows)


@pytest.fixture
def raytx_app():
    return app


def command(client, *words):
    data = f"--data={client.deployment.data_dir}"
    return " ".join(CliRunner().invoke(cli, [*words, data], catch_exceptions=False).stdout.split())


@pytest.mark.parametrize("way", RAISED)
@pytest.mark.parametrize("step", ["shelf.put", "card.pay"])
def test_a_incurable_mistake_fails_at_once_and_is_undone(step, way):
    scenario = given(app).submitted("strict", Plan(steps=[step], way=way))
    ended = scenario.expect("ABORTED", "E_SERVICE_DEFINITION")
    assert ended.stored("shelf") == {}
    with pytest.raises(AssertionError, match=r"return Refused\(code\).*test_first_mistakes.py"):
        ended.value()


def test_a_raised_not_yet_is_still_retried():
    given(app).submitted("strict", Plan(steps=["card.pay"], way="later")).expect("COMMITTED")


def test_the_contract_check_finds_a_incurable_mistake():
    assert "cannot raise Abort" in str(check_service(shelf, {"put": ["", "abort"]}))


def test_a_flow_that_returns_a_refusal_fails(raytx_client):
    outcome = raytx_client.submit("returns", {}).outcome()
    assert outcome.code == "E_FLOW_FAILED"
    assert "raise Abort" in outcome.message
    assert "raise Abort" in raytx_client.submit("returns", {"way": "raise"}).outcome().message
    flow = Flow(name="one", input=Plan, run=returns, services=[shelf], example=lambda _: Plan())
    report = check_app(App([shelf], [flow]), examples=1)[-1]
    assert "raise Abort" in report.findings[0].told


def test_a_query_needs_no_request(raytx_client):
    raytx_client.submit("strict", Plan(steps=["shelf.put"])).applied().answer()
    assert [
        raytx_client.query(shelf.query_all).answer(),
        raytx_client.query("shelf", "all").answer(),
        raytx_client.snapshot({"all": shelf.query_all}).answer()["all"],
        json.loads(command(raytx_client, "query", "shelf", "all")),
    ] == [{"lamps": 1}] * 4
    assert ServiceBench(shelf).query("all") == {}
    with pytest.raises(DefiniteError, match="sku"):
        raytx_client.query("shelf", "all", {"sku": "lamp"}).answer()


@pytest.mark.parametrize(("right", "status"), [("*", 403), ("shelf.*", 403), ("shelf.all", 200)])
def test_a_token_must_name_a_query_that_may_be_a_helper(raytx_client, right, status):
    token = Token(name="desk", secret="s" * 32, queries=[right])
    headers = {"Authorization": f"Bearer {'s' * 32}"}
    http = TestClient(create_app(raytx_client, tokens=[token]), "http://localhost", headers=headers)
    snapshot = {"queries": {"all": {"service": "shelf", "query": "all"}}}
    assert http.post("/v1/services/shelf/queries/all", json={}).status_code == status
    assert http.post("/v1/snapshots", json=snapshot).status_code == status


def test_json_gives_a_query_several_arguments_as_an_array(raytx_client):
    assert json.loads(command(raytx_client, "query", "shelf", "worth", '["a", 2]')) == "a 2"
    for right, status in [("shelf.*", 403), ("shelf.worth", 200)]:
        app = create_app(raytx_client, tokens=[Token(name="a", secret="s" * 32, queries=[right])])
        http = TestClient(app, "http://localhost", headers={"Authorization": f"Bearer {'s' * 32}"})
        assert http.post("/v1/services/shelf/queries/worth", json=["a", 2]).status_code == status
    assert "prefixItems" in http.get("/openapi.json").text


def test_a_query_that_may_be_a_helper_is_checked_only_if_it_is_listed():
    class Counting(SerializableService):
        name = "counting"
        transact_put = Shelf.transact_put

        def query_next(self, state: State) -> int:
            state["last"] = state.get("last", 0) + 1
            return state["last"]

    assert check_service(Counting(), {"put": [""]}).ok
    assert not check_service(Counting(), {"put": [""], "query_next": [{}]}).ok


def test_an_app_lists_its_flows():
    assert app.flows == flows


def test_steps_are_shown_in_the_order_in_which_they_ran(raytx_client):
    steps = {"d": "shelf.deny", "p": "shelf.put", "c": "card.pay", "w": ""}
    for letters in ("dp", "dc", "cdp", "pdcdp", "dwcdpwdc", "cpcd"):
        plan = Plan(steps=[steps[letter] for letter in letters])
        raytx_client.submit("lenient", plan, key=f"k{letters}").applied().answer()
        shown = json.loads(command(raytx_client, "show", f"k{letters}", "--json"))["steps"]
        expected = [f"s{number}" for number, step in enumerate(plan.steps) if step]
        assert [step["step"] for step in shown] == expected, letters
        starts = [step["started_ms"] for step in shown]
        assert starts[0] == min(starts), letters


def test_children_are_shown_with_their_states(raytx_client):
    raytx_client.submit("parent", {}, key="top").outcome()

    def children():
        shown = json.loads(command(raytx_client, "show", "top", "--json"))["children"]
        return [(child["key"], child["state"], child["code"]) for child in shown]

    expected = [
        ("refused", "ABORTED", "NO"),
        ("broken", "PREPARING", "E_SERVICE_ERROR"),
        ("later", "SLEEPING", ""),
    ]
    until(lambda: children() == expected)
    assert "PREPARING parked E_SERVICE_ERROR" in command(raytx_client, "show", "top")


@pytest.mark.parametrize(
    "path",
    sample(
        ["./../below/link/..//trip.py"],
        long=["../trip.py", "./../below/..//trip.py", "link/../trip.py"],
    ),
)
def test_a_script_runs_however_its_path_is_spelt(tmp_path, path):
    write_examples(tmp_path)
    script = tmp_path / "trip.py"
    script.write_text(script.read_text().replace("app=app", "app=app, in_process=True"))
    below = tmp_path / "below"
    below.mkdir()
    (below / "link").symlink_to(below)
    assert "ada COMMITTED" in subprocess.check_output([sys.executable, path], cwd=below, text=True)
