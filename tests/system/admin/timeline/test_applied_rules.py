"""`raytx show` names the rules by which a real order has run again or was parked."""

import json

import pytest
from pydantic import BaseModel
from typer.testing import CliRunner

from polling import until
from raytx import App, Call, Flow, NotYet, SerializableService, Service, State, Tx, connect
from raytx.cli.main import cli


class Transfer(BaseModel):
    payer: str = "a"
    payee: str = "b"


class Accounts(SerializableService):
    name = "accounts"

    def transact_touch(self, state: State, account: str) -> None:
        state[account] = state.get(account, 0) + 1


class Bank(Service):
    name = "bank"

    def __init__(self) -> None:
        super().__init__()
        self.payers = set()

    async def prepare_ask(self, call: Call, payer: str) -> NotYet | None:
        """Answer once two payers are known, so that both have locked their accounts."""
        self.payers.add(payer)
        return None if len(self.payers) > 1 else NotYet("one payer so far", retry_after_ms=50)

    async def commit_ask(self, call: Call, payer: str, result: None) -> None: ...

    async def rollback_ask(self, call: Call, payer: str, result: None) -> None: ...


async def send(tx: Tx, transfer: Transfer) -> None:
    await tx.step("accounts.touch", transfer.payer)
    await tx.step("bank.ask", transfer.payer)
    await tx.step("accounts.touch", transfer.payee)


async def crash(tx: Tx, transfer: Transfer) -> None:
    raise KeyError(transfer.payer)


@pytest.fixture
def client(tmp_path):
    services = [Accounts(), Bank()]
    flows = [
        Flow(name=function.__name__, input=Transfer, run=function, services=services)
        for function in (send, crash)
    ]
    with connect(tmp_path, app=App(services=services, flows=flows), in_process=True) as client:
        yield client


@pytest.fixture
def show(tmp_path):
    def invoke(key: str, *options: str) -> str:
        result = CliRunner().invoke(cli, ["show", key, "--data", str(tmp_path), *options])
        assert result.exit_code == 0, result.output
        return " ".join(result.stdout.split())

    return invoke


def rules(shown: str) -> list[tuple[str, str]]:
    return [(one["effect"], one["rule"]) for one in json.loads(shown)["rules"]]


def test_a_parked_order(client, show):
    client.start("crash", Transfer(), key="k").answer()
    until(lambda: rules(show("k", "--json")), [("parked", "fault")])
    assert "was parked by the rule fault at 20" in show("k")
    assert "The flow has raised an exception" in show("k")


def test_an_order_that_waits_and_the_victim_of_a_deadlock(client, show):
    client.start("send", Transfer(), key="first").answer()
    until(lambda: ("waiting", "not_yet") in rules(show("first", "--json")))
    client.start("send", Transfer(payer="b", payee="a"), key="second").answer()
    for key in ("first", "second"):
        assert client.lookup(key=key).applied().answer().committed
    named = [rules(show(key, "--json")) for key in ("first", "second")]
    assert [("ran_again", "deadlock") in one for one in named] == [False, True]
    assert "waiting" not in dict(named[0])
