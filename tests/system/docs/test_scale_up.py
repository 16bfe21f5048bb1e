"""The recipe for dividing by key keeps every balance through two changes of the copies."""

import sys
from types import ModuleType

import pytest

from manual import ROOT
from polling import WAIT_S
from raytx import App, Event, Flow, connect

OWNERS = [f"owner {number}" for number in range(8)]
go = Event("go", bool)


@pytest.fixture
def recipe(monkeypatch):
    monkeypatch.setitem(sys.modules, "divided_accounts", module := ModuleType("divided_accounts"))
    exec((ROOT / "docs/examples/divided_accounts.py").read_text(), vars(module))
    return module


def test_accounts_move_amid_payments_and_sleepers(recipe, tmp_path):
    async def pay_twice(tx, debit):
        await recipe.routed(tx, recipe.FIRST, "debit", debit)
        await tx.wait(go)
        await recipe.routed(tx, recipe.FIRST, "debit", debit)

    def started(*counts):
        app = recipe.make_app(*counts)
        options = {"input": recipe.Account, "services": app.services, "events": [go]}
        sagas = [*app.flows, Flow(name="slow", run=pay_twice, **options)]
        return connect(tmp_path, app=App(app.services, sagas), in_process=True)

    def codes(sagas, owners, amount=1):
        orders = [(saga, {"owner": owner, "amount": amount}) for owner in owners for saga in sagas]
        handles = [client.submit(*order) for order in orders]
        return {handle.applied().answer(WAIT_S).code for handle in handles}

    held, *others = OWNERS
    with started(1) as client:
        assert codes(["register"], OWNERS[:6], 100) == {""}
        assert client.submit("slow", {"owner": held, "amount": 1}, key="k").waiting().answer(WAIT_S)
    with started(1, 2) as client:
        assert codes(["register"], OWNERS[6:], 100) == codes(["pay", "move", "pay"], others) == {""}
        assert codes(["move"], [held]) == {"E_HELD"}
    with started(1, 2, 3) as client:
        client.signal(go, True, key="k").answer(WAIT_S)
        assert client.lookup(key="k").applied().answer(WAIT_S).committed
        assert {recipe.balance(client, owner, 3) for owner in OWNERS} == {98}
        assert codes(["pay", "move", "pay"], OWNERS) == {""}
        homes = {owner: recipe.home(owner, 3) for owner in OWNERS}
        assert len(set(homes.values())) == 3
        for owner, part in homes.items():
            assert tuple(client.query(part, "find", owner).answer()) == (part, 96)
        assert codes(["register"], OWNERS) == {"EXISTS"}
        assert codes(["pay"], ["nobody"]) == {"NO_ACCOUNT"}
        assert recipe.balance(client, "nobody", 3) is None
