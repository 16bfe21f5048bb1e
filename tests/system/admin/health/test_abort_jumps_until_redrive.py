"""A bad deploy is reported from the deploy until its orders have been redriven."""

import sys
from importlib import import_module

from polling import WAIT_S
from raytx import TransactionQuery, connect
from raytx.admin.health.diagnosis import advise
from raytx.admin.health.observation import observe
from raytx.admin.operator import Operator
from raytx.console.security import Access
from unit.console.page_text import read, text_of
from unit.console.site import ConsoleSite, status_of

SOURCE = """
from pydantic import BaseModel
from raytx import Abort, App, Flow

class Order(BaseModel):
    total: int

async def place(tx, order: Order) -> int:
    if order.total < {minimum}:
        raise Abort("BELOW_MINIMUM")
    return order.total

flow = Flow(name="place", input=Order, run=place, services=[], labels=lambda o: dict(o))
app = App(services=[], flows=[flow])
"""


def order(client, totals) -> None:
    for total in totals:
        client.start("place", {"total": total}, key=f"o{total}").answer(WAIT_S)
    for total in totals:
        client.lookup(key=f"o{total}").applied().answer(WAIT_S)


def advice(client) -> list:
    return advise(observe(client.deployment.place, client.deployment.place.record(), []))


def test_the_warning_outlasts_the_rollback_and_ends_with_the_redrive(tmp_path, monkeypatch):
    def deploy(minimum: int):
        (folder / "minimums.py").write_text(SOURCE.format(minimum=minimum))
        sys.modules.pop("minimums", None)
        return connect(tmp_path / "data", app=import_module("minimums").app, in_process=True)

    folder = tmp_path / "code"
    folder.mkdir()
    monkeypatch.syspath_prepend(folder)
    monkeypatch.setitem(sys.modules, "minimums", None)
    with deploy(5) as client:
        order(client, range(10, 20))
    with deploy(500) as client:
        order(client, range(20, 30))
        (jump,) = advice(client)
        assert "put the previous code back" in jump.do
        site = ConsoleSite(client.deployment.place, Access(), "")
        site.link.attach(status_of("log"))
        assert "jumped from 0% to 100% after a deploy: BELOW_MINIMUM" in text_of(read(site, "/"))
        assert "act=redrive" not in read(site, "/")
    with deploy(5) as client:
        (jump,) = advice(client)
        assert jump.do.startswith("if that release was at fault, `raytx redrive --flow place")
        assert "act=redrive&amp;flow=place&amp;code=BELOW_MINIMUM&amp;since=" in read(site, "/")
        # An order that its customer has withdrawn is not left to redrive.
        client.cancel(key="o29").outcome(WAIT_S)
        Operator(client).redrive(TransactionQuery(code="BELOW_MINIMUM"), who="ann")
        assert advice(client) == []
        found = site.browser().get("/search?text=20").headers["location"]
        assert found.endswith(client.lookup(key="o20").outcome(WAIT_S).transaction)
