"""A timeline has only the times that were measured, and no wait that the flow did not ask for."""

from datetime import UTC, datetime, timedelta

from psycopg import Connection

from databases.banks import Bank, Script
from databases.incidents import purchase
from polling import WAIT_S
from raytx import Refused, StepError
from raytx.admin.timeline.chart import tracks
from raytx.admin.timeline.history import timeline


def phases(rig, key):
    found = tracks(timeline(rig.data, rig.app, key), 0)
    return [(track.service, [span.phase.value for span in track.spans]) for track in found]


def test_neither_an_sql_step_nor_its_successor_gets_a_time_that_was_not_measured(rig, ops):
    async def mixed(tx):
        await tx.step("east.add", (0, 1))
        await tx.step("points.earn", 1)

    rig.run(mixed, key="order")
    rig.stop()
    assert phases(rig, "order") == [("east", []), ("points", ["held", "commit"])]
    step = ops.command("show", "order")["steps"][0]
    assert step["state"] == "COMMITTED"
    assert step["prepared_ms"] == 0
    assert step["finished_ms"] == 0


def test_the_steps_before_an_sql_step_keep_their_times(rig):
    rig.run(purchase, key="order")
    rig.stop()
    timed = [service for service, found in phases(rig, "order") if "prepare" in found]
    assert timed == ["points", "cards"]


def test_show_has_the_message_of_a_refusal_that_the_flow_has_caught(rig, ops):
    async def forgiving(tx):
        try:
            await tx.step("east.redeem", "SPRING")
        except StepError:
            await tx.step("east.add", (0, -1))

    class Till(Bank):
        def transact_redeem(self, db: Connection, coupon: str) -> int | Refused:
            return Refused("EXPIRED", f"coupon {coupon} ended in May")

    rig.east = Till("east", rig.urls[0])
    assert rig.run(forgiving, key="order").committed
    assert "EXPIRED: coupon SPRING ended in May" in ops.command("show", "order", as_json=False)


def test_the_wait_before_a_start_is_no_timer(rig, ops):
    async def napping(tx):
        await tx.sleep(timedelta(milliseconds=1))

    rig.functions |= {"napping": napping, "purchase": purchase}
    rig.client.start("run", Script(name="napping"), key="now").answer(WAIT_S)
    tomorrow = datetime.now(UTC) + timedelta(days=1)
    rig.client.start("run", Script(name="purchase"), key="later", at=tomorrow).answer(WAIT_S)
    assert rig.client.lookup(key="now").outcome(WAIT_S).committed
    assert phases(rig, "now") == [("wait", ["queued"]), ("wait", ["sleep"])]
    later = ops.command("show", "later", as_json=False)
    assert "waiting for its start" in later
    assert "timer" not in later + ops.console("/transactions/later")
