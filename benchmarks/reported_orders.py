"""The app of `benchmarks.change_feed`, whose orders are reported to a consumer after the commit."""

from pydantic import BaseModel

from raytx import App, Call, Flow, SerializableService, Service, State, Tx

ACCOUNTS = 10_000


class Order(BaseModel):
    number: int
    report_fails: bool


class Wallets(SerializableService):
    name = "wallets"

    def transact_debit(self, state: State, request: Order) -> Order:
        account = str(request.number % ACCOUNTS)
        state[account] = state.get(account, 0) + 1
        return request


class Analytics(Service):
    name = "analytics"

    async def perform_publish(self, _call: Call, request: Order) -> Order:
        if request.report_fails:
            raise ConnectionError("the consumer is down")
        return request


async def place(tx: Tx, order: Order) -> None:
    await tx.step(wallets.transact_debit, order)
    tx.after_commit(analytics.perform_publish, order)


wallets = Wallets()
analytics = Analytics()
flow = Flow(name="order", input=Order, run=place, services=[wallets, analytics])
app = App(services=[wallets, analytics], sagas=[flow])
