"""The cinema with workers at its till, and the renewals of `invoicing.py`, written against commit f4e22ed (release 0.4.0).

It stays as it is, because the data in the folder `0.4.0-f4e22ed` was made with it.
"""

from raytx import App, Flow, Tx
from release import cinema, invoicing


class Till(cinema.Till):
    workers = 2


async def pledge(tx: Tx, member: invoicing.Member) -> None:
    await tx.step("collector.charge", 500)
    await tx.wait(invoicing.confirmed)


services = [cinema.hall, Till()]
app = App(services=[*services, *invoicing.services], sagas=[
    Flow(name="buy", input=cinema.Visit, run=cinema.buy, services=services),
    Flow(name="invite", input=cinema.Visit, run=cinema.invite, services=services, events=[cinema.friend_comes]),
    Flow(name="pledge", input=invoicing.Member, run=pledge, services=invoicing.services, events=[invoicing.confirmed]),
    *invoicing.app.sagas])
