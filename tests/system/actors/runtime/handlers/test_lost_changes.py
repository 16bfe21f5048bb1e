import pytest
from pydantic import BaseModel

from polling import WAIT_S
from raytx import App, DefiniteError, Flow, Refused, SerializableService, Service, State, connect
from raytx.testing import ServiceBench, check_service

LOST = [
    'state["ann"]["balance"] -= 30',
    'state["ann"]["items"].append(1)',
    'state.setdefault("buyers", []).append(1)',
    'state.get("buyers", []).append(1)',
    'for account in state.values(): account["balance"] = 0',
    'for _, account in state.scan("a"): account.popitem()',
    'account = state["ann"]; state["ann"] = account; account["balance"] = 0',
    'account = state["ann"]; account["balance"] = 0; state["total"] = {"balance": 0}',
    'state["ann"]["balance"] = 0; state["ann"] = state["ann"]',
    'rows = [state["ann"] for _ in range(500)]; state["ann"]["balance"] = 0',
]
KEPT = [
    'account = state["ann"]; account["balance"] = 0; state["all"] = [*range(5_000), account]',
    'account = state["ann"]; account["balance"] = account.pop("balance")',
    'account = state["ann"]; account["balance"] = 0; state["ann"] = account',
    'account = state["ann"]; account["balance"] = 0; state["ann"] = {**account}',
    'account = state["ann"]; account["balance"] = 0; state["closed"] = [account]',
    'account = state["ann"]; account["balance"] = 0; state["all"] = {"closed": [(1, account)]}',
    'account = state["ann"]; account["balance"] = 0; result = account',
    'state["ann"].clear(); result = Refused("NO")',
    'state.pop("ann").clear()',
    'state["ann"] |= {"balance": 0}',
]
LINE = 'in transact_debit: state[owner]["balance"] -= 30'


class Bank(SerializableService):
    name = "bank"

    def transact_run(self, state: State, code: str) -> dict | Refused:
        names = {"state": state, "Refused": Refused, "result": {}}
        exec(code, names)
        return names["result"]

    def transact_debit(self, state: State, owner: str) -> None:
        state.setdefault(owner, {"balance": 100})
        state[owner]["balance"] -= 30


class Order(BaseModel): ...


class Till(Service):
    name = "till"

    def prepare_sell(self, state: State, item: str) -> None:
        state["sold"] = []

    def commit_sell(self, state: State, item: str, result: None) -> None:
        state["sold"].append(item)

    def rollback_sell(self, state: State, item: str, result: None) -> None:
        state["sold"].append(item)

    def perform_note(self, state: State, item: str) -> None:
        state.setdefault("notes", []).append(item)


def bench_of(**options):
    bench = ServiceBench(Bank(), **options)
    bench.state["ann"] = {"balance": 100, "items": []}
    return bench


@pytest.mark.parametrize("code", LOST)
def test_a_change_that_goes_nowhere_fails_its_step_unless_it_is_allowed(code):
    with pytest.raises(DefiniteError, match="assign the changed value back"):
        bench_of().done("first", "run", code)
    assert bench_of(allow=["bank.unstored_change"]).done("first", "run", code) == {}


@pytest.mark.parametrize("code", KEPT)
def test_any_other_change_passes(code):
    assert isinstance(bench_of().done("first", "run", code), dict | Refused)


def test_a_rare_branch_is_refused_after_many_clean_calls():
    bench = bench_of()
    for number in range(1_100):
        bench.done(f"clean {number}", "run", "pass")
    with pytest.raises(DefiniteError, match="unstored_change"):
        bench.done("rare", "run", LOST[0])


@pytest.mark.parametrize("end", [ServiceBench.commit, ServiceBench.rollback])
def test_the_later_handlers_of_a_service_fail_too(end):
    bench = ServiceBench(Till())
    bench.prepare("first", "sell", "hat")
    with pytest.raises(DefiniteError, match="unstored_change"):
        end(bench, "first", "sell")
    with pytest.raises(DefiniteError, match="unstored_change"):
        bench.perform("second", "note", "hat")


def test_the_contract_check_also_finds_a_change_that_is_only_returned():
    code = 'state["a"] = {"n": 1}; result = state["a"]; result["n"] = 0'
    assert "unstored_change" in str(check_service(Bank(), {"run": [code]}))


def test_the_contract_check_names_the_line():
    assert LINE in str(check_service(Bank(), {"debit": ["ann"], "run": [""]}))


def test_the_in_process_mode_aborts_and_names_the_line(tmp_path):
    async def buy(tx, order):
        await tx.step("bank.debit", "ann")

    services = [Bank()]
    app = App(services, [Flow(name="buy", input=Order, run=buy, services=services)])
    with connect(tmp_path, app=app, in_process=True) as client:
        outcome = client.submit("buy", {}).outcome(WAIT_S)
    assert outcome.code == "E_SERVICE_DEFINITION"
    assert LINE in outcome.message
