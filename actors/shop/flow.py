"""The shop with its order written as a `Flow`, `raytx.actors.shop.flow:app`.

The services, requests and results are the same as in `raytx.actors.shop:app`. Because an order is a
flow here, it can also wait for a review. `serializable_app` is the same app with the services of
the serializable shop.
"""

from datetime import timedelta
from typing import Annotated, Any

from pydantic import Field, StrictBool

from raytx.actors import shop
from raytx.actors.models import Message, omit_default
from raytx.actors.shop import serializable
from raytx.actors.shop.examples import OPENING, sample_order
from raytx.orchestrator.application.app import App
from raytx.orchestrator.definitions.event import Event
from raytx.orchestrator.definitions.flow import Flow
from raytx.orchestrator.definitions.tx import Abort, Tx
from raytx.orchestrator.limits import FLOW_WAIT_MS_MAX


class Order(shop.PlaceOrder):
    """An order; with `review_ms`, it aborts unless a reviewer approves it within that time."""

    review_ms: Annotated[int, Field(strict=True, ge=0, le=FLOW_WAIT_MS_MAX)] = omit_default(0)


class Verdict(Message):
    approved: StrictBool


review = Event("review", Verdict)


async def place(tx: Tx, order: Order) -> None:
    reserved, _ = await tx.gather(
        tx.step("inventory.reserve", shop.reserve_request(order)),
        tx.step("payment.authorize", shop.authorize_request(order)),
    )
    # Stock and money stay on hold during the review.
    await _await_review(tx, order)
    parcel = shop.ship_request(order, reserved.warehouse, reserved.allocation)
    shipped = await tx.step("shipping.create", parcel, name="ship")
    message = shop.notify_request(order, shipped.tracking)
    tx.after_commit("notification.send", message, name="notify")


async def place_serializably(tx: Tx, order: Order) -> None:
    _, _, shipped = await tx.gather(
        tx.step("inventory.reserve", shop.reserve_request(order)),
        tx.step("payment.authorize", shop.authorize_request(order)),
        tx.step("shipping.create", serializable.ship_request(order), name="ship"),
    )
    # Stock and money stay on hold during the review.
    await _await_review(tx, order)
    await tx.step("notification.send", shop.notify_request(order, shipped.tracking), name="notify")


async def _review_first(tx: Tx, order: Order) -> None:
    """Version 5 of the order, which the orders that began with it need in order to finish."""
    await _await_review(tx, order)
    _, shipped = await tx.gather(
        tx.step("payment.authorize", shop.authorize_request(order)),
        tx.step("shipping.create", serializable.ship_request(order), name="ship"),
    )
    await tx.gather(
        tx.step("inventory.reserve", shop.reserve_request(order)),
        tx.step("notification.send", shop.notify_request(order, shipped.tracking), name="notify"),
    )


async def _await_review(tx: Tx, order: Order) -> None:
    if order.review_ms:
        verdict = await tx.wait(review, timeout=timedelta(milliseconds=order.review_ms))
        if not verdict.approved:
            raise Abort("REJECTED", "the reviewer has rejected the order")


def _make_app(saga_app: App, run: Any, version: int) -> App:
    """Add the flow as the saga's newest version, so that open orders can still finish."""
    place_order = Flow(
        name="place_order",
        version=version,
        input=Order,
        run=run,
        services=saga_app.services,  # type: ignore[arg-type]  # they are all `Service`s
        events=[review],
        business_key=shop.place_order.business_key,
        example=sample_order,
    )
    flows = [place_order, *saga_app.flows]
    return App(services=saga_app.services, flows=flows, opening=OPENING)


app = _make_app(shop.app, place, version=4)
serializable_app = _make_app(
    _make_app(serializable.app, _review_first, version=5), place_serializably, version=6
)
