"""A magazine whose flows do what their plan says, so that a test can give a series any shape."""

from datetime import datetime, timedelta

from polling import WAIT_S, until
from raytx import (
    Abort,
    App,
    BatchResult,
    Call,
    Client,
    Event,
    Flow,
    Schedule,
    Service,
    Subflow,
    TransactionQuery,
    Tx,
)

# What this process has charged for, and the keys whose flows are refused or have a bug for now.
charged: list[str] = []
refused: set[str] = set()
broken: set[str] = set()
go = Event("go", None)


class Plan(BatchResult):
    flow: str = "renew"
    key: str = ""
    waits: bool = False
    delay_s: float = 0
    starts: list[Plan] = []
    subflows: list[Plan] = []
    batch: list[Plan] = []
    then: Plan | None = None


def renew(key: str, *starts: Plan, **fields: object) -> Plan:
    return Plan(key=key, starts=starts, **fields)


def other(key: str, *starts: Plan, **fields: object) -> Plan:
    return Plan(flow="other", key=key, starts=starts, **fields)


class Cards(Service):
    name = "cards"

    async def perform_charge(self, call: Call, key: str) -> None:
        charged.append(key)


async def follow(tx: Tx, plan: Plan) -> None:
    if plan.waits:
        await tx.wait(go)
    if plan.key in refused:
        raise Abort("NO")
    if plan.key in broken:
        raise ValueError("a bug")
    for one in plan.starts:
        at = tx.now + timedelta(seconds=one.delay_s) if one.delay_s else None
        tx.start(one.flow, one, key=one.key, at=at)
    if not plan.batch:
        return
    flow = plan.batch[0].flow
    children = {one.key: one for one in plan.batch}
    if then := plan.then:
        fields = then.model_dump(exclude=set(BatchResult.model_fields))
        tx.start_all(flow, children, key=then.key, then=then.flow, input=fields)
    else:
        tx.start_all(flow, children, key=f"{plan.key}/all")


async def charge_and_follow(tx: Tx, plan: Plan) -> None:
    for one in plan.subflows:
        await tx.step(errand.prepare, one)
    await follow(tx, plan)
    tx.after_commit(cards.perform_charge, plan.key)


cards = Cards()
errand = Subflow(do=Flow(name="errand", input=Plan, run=follow, services=[]), undo=None)
flows = [
    Flow(name=name, input=Plan, run=charge_and_follow, services=[cards, errand], events=[go])
    for name in ("renew", "other")
]
app = App(flows=flows)


def collection(at: datetime) -> Plan:
    return renew(f"run/{at:%H}", batch=[other(f"invoice/{at:%H}", waits=True)])


hourly = Schedule("hourly", "renew", cron="0 * * * *", input=collection, overlap="skip")
scheduled_app = App(flows=flows, schedules=[hourly])


def found(client: Client, **filters: object) -> list:
    return client.transactions(TransactionQuery(**filters)).answer(WAIT_S)


def asleep(client: Client, *keys: str) -> None:
    for key in keys:
        until(lambda key=key: found(client, key=key, sleeping=True))


def wake(client: Client, *keys: str) -> None:
    for key in keys:
        client.signal("go", key=key, wait_ms=60_000).answer(WAIT_S)


def codes_at_the_end(client: Client) -> dict[str, str]:
    """Wait until nothing is open, and return the codes of the aborts by key."""
    until(lambda: found(client, state="open"), [])
    return {one.key: one.code for one in found(client, state="aborted")}
