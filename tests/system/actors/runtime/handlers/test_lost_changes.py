import pytest
from pydantic import BaseModel

from polling import WAIT_S
from raytx import App, Flow, Refused, SerializableService, State, connect
from raytx.testing import ServiceBench, check_service

LOST = [
    'state["ann"]["balance"] -= 30',
    'state["ann"]["items"].append(1)',
    'state.setdefault("buyers", []).append(1)',
    'state.get("buyers", []).append(1)',
    'for account in state.values(): account["balance"] = 0',
    'for _, account in state.scan("a"): account.popitem()',
    'account = state["ann"]; state["ann"] = account; account["balance"] = 0',
    'state["ann"]["balance"] = 0; state["ann"] = state["ann"]',
]
KEPT = [
    'account = state["ann"]; account["balance"] = 0; state["ann"] = account',
    'account = state["ann"]; account["balance"] = 0; state["ann"] = {**account}',
    'account = state["ann"]; account["balance"] = 0; state["closed"] = [account]',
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


@pytest.mark.parametrize("code", LOST + KEPT)
def test_the_bench_warns_only_of_a_change_that_goes_nowhere(code, caplog):
    bench = ServiceBench(Bank())
    bench.state["ann"] = {"balance": 100, "items": []}
    bench.done("first", "run", code)
    assert ("assign the changed value back" in caplog.text) is (code in LOST)


def test_the_contract_check_names_the_line():
    assert LINE in str(check_service(Bank(), {"debit": ["ann"], "run": [""]}))


def test_the_in_process_mode_names_the_line_once(tmp_path, caplog):
    async def buy(tx, order):
        await tx.step("bank.debit", "ann")

    services = [Bank()]
    app = App(services, [Flow(name="buy", input=Order, run=buy, services=services)])
    with connect(tmp_path, app=app, in_process=True) as client:
        assert all(client.submit("buy", {}).outcome(WAIT_S).committed for _ in range(2))
    assert caplog.text.count(LINE) == 1
