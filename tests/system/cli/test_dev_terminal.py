"""The line that `raytx dev` prints for an order that waits."""

from datetime import UTC, datetime, timedelta

from msgspec.structs import replace
from pydantic import BaseModel

from raytx import App, Flow, Tx, connect
from raytx.admin.deployed import open_log
from raytx.cli.dev.terminal import OrderLines
from raytx.orchestrator.transaction_log.queries import TransactionQuery


class Nap(BaseModel):
    days: int = 1


@Flow.define(services=[])
async def doze(tx: Tx, nap: Nap) -> None:
    await tx.sleep(timedelta(days=nap.days))


app = App(flows=[doze])


def test_the_time_before_a_start_is_no_timer(tmp_path, capsys):
    with connect(tmp_path, app=app, in_process=True) as client:
        client.submit(doze, Nap(), key="later", at=datetime.now(UTC) + timedelta(days=1))
        client.start(doze, Nap(), key="started").answer()
        client.submit(doze, Nap(), key="asleep").waiting().answer()
        place = client.deployment.place
    lines = OrderLines(place)
    with open_log(place) as log:
        for order in log.find(TransactionQuery()):
            first_wait = log.stored(order.transaction).begun.delay().wait
            lines.show(log, replace(order, wait=first_wait) if order.key == "started" else order)
    asleep, later = sorted(
        line.partition("doze  ")[2] for line in capsys.readouterr().out.splitlines()
    )
    assert asleep == "asleep  for a timer"
    assert later.startswith("later  to start at 20")
