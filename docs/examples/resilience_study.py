"""Compares two retry policies through a partition and a kill, and draws resilience.png."""

import sys

from matplotlib.figure import Figure

from raytx import App, Flow, RetryPolicy, Tx
from raytx.actors import shop
from raytx.actors.shop.orders import inventory, payment
from raytx.loadgen import run_load

BOOKS = shop.OpenBooks(
    stock=[shop.StockLine(sku="MUG", quantity=1_000_000)],
    accounts=[shop.AccountLine(account="ann", amount_minor=450_000_000)],
)


def one_mug(number: int) -> shop.PlaceOrder:
    return shop.order_of(1, "MUG", customer="ann", order_id=f"order-{number}")


def order_flow(name: str, retry: RetryPolicy) -> Flow[shop.PlaceOrder, None]:
    async def order(tx: Tx, order: shop.PlaceOrder) -> None:
        await tx.step(inventory.prepare_reserve, order.goods(), prepare_retry=retry)
        await tx.step(payment.prepare_authorize, order.charge(), prepare_retry=retry)

    return Flow.define(services=[inventory, payment], name=name, example=one_mug)(order)


patient = order_flow("patient", RetryPolicy())
hasty = order_flow("hasty", RetryPolicy(attempt_timeout_ms=250, attempts_max=2))
app = App(flows=[patient, hasty, shop.open_books], opening=[("open_books", BOOKS)])

# The deployment imports this file for its app, and must not run the study.
if __name__ == "__main__":
    seconds = float(sys.argv[1]) if len(sys.argv) > 1 else 40
    at = [f"{seconds / 4:g}s..{seconds / 2:g}s:partition=payment", f"{seconds * 0.7:g}s:kill=log"]
    axes = Figure(figsize=(8, 4), layout="constrained").subplots()
    for name in ("patient", "hasty"):
        workload = f"resilience_study:{name}"
        result = run_load("study-data", workload=workload, rate_per_s=50, duration_s=seconds, at=at)
        if not result.ok:
            sys.exit(f"{name}: {result.failures}")
        print(f"{name}: {result.committed} of {result.orders} orders committed")
        for fault in result.timeline:
            print(f"  {fault.fault}: backlog gone after {fault.backlog_gone_s} s")
        axes.stairs([row["committed"] for row in result.second_rows()], label=name, linewidth=2)
    for fault in result.timeline:
        axes.axvspan(fault.begin_s, fault.end_s, color="red", alpha=0.2)
    axes.set(xlabel="seconds", ylabel="committed orders/s", title=", ".join(at))
    axes.legend()
    axes.figure.savefig("resilience.png")
