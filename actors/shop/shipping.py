"""Shipping: a shipment is created at prepare, dispatched at commit, cancelled by rollback.

State: `shipment/<order id>` stores the shipment's phase, tracking number, units and address.
"""

from collections.abc import Collection, Iterable, Mapping
from hashlib import blake2b
from typing import Annotated, Any

from pydantic import Field

from raytx.actors.accounting import AuditChecks, LedgerSums
from raytx.actors.models import (
    LINES_MAX,
    Address,
    Allocated,
    Identifier,
    Message,
    OrderLookup,
    RefusalCode,
    Result,
    ShortText,
)
from raytx.actors.service import NotYet, Refused, Service, State
from raytx.application.participant import LedgerRow, ServiceAudit

CREATED = "CREATED"
DISPATCHED = "DISPATCHED"
# The country names and codes must be in lower case.
UNSERVED_DEFAULT = frozenset({"antarctica", "aq"})


class CreateRequest(Message):
    """Ship an order's allocation to an address."""

    order_id: Identifier
    address: Address
    warehouse: ShortText
    allocation: Annotated[list[Allocated], Field(min_length=1, max_length=LINES_MAX)]


class Created(Result):
    """A new shipment.

    The tracking number is derived from the order id, so a retry returns the same number.
    """

    tracking: str
    units: int


class Shipment(Result):
    """The shipment of an order: CREATED, then DISPATCHED."""

    phase: str
    tracking: str
    units: int


class Shipping(Service):
    """Shipments, one for each order.

    Args:
        unserved: the names or codes of the countries to which nothing is shipped, in upper or lower
            case.
    """

    name = "shipping"
    commutes = True

    def __init__(self, unserved: Iterable[str] = UNSERVED_DEFAULT) -> None:
        super().__init__()
        self.unserved = frozenset(country.strip().casefold() for country in unserved) | {""}

    def prepare_create(self, state: State, request: CreateRequest) -> Created | Refused | NotYet:
        return create_shipment(state, request, CREATED, self.unserved)

    def commit_create(self, state: State, request: CreateRequest, result: Created) -> None:
        state[f"shipment/{request.order_id}"] = _shipment(request, result, DISPATCHED)

    def rollback_create(self, state: State, request: CreateRequest, result: Created) -> None:  # noqa: ARG002 - the order id is enough
        del state[f"shipment/{request.order_id}"]

    def query_shipment(self, state: State, request: OrderLookup) -> Shipment | Refused:
        shipment = state.get(f"shipment/{request.order_id}")
        if shipment is None:
            return Refused(RefusalCode.UNKNOWN_ORDER, f"order {request.order_id} has no shipment")
        return Shipment.model_validate(shipment)

    def audit(
        self, state: Mapping[str, Any], rows: Iterable[LedgerRow], *, purged: bool = False
    ) -> ServiceAudit:
        """Check that the ledger rows have as many shipments and units as the state."""
        stored = {phase: {"shipments": 0, "units": 0} for phase in (CREATED, DISPATCHED)}
        for _, shipment in state.items():  # noqa: PERF102 - a database streams items(), values() would look up each key
            sums = stored[shipment["phase"]]
            sums["shipments"] += 1
            sums["units"] += shipment["units"]
        ledger = LedgerSums(rows, {"create": _row_sums})
        prepared = ledger.prepared["create"]
        committed = ledger.committed["create"]
        checks = AuditChecks(purged=purged)
        for what in ("shipments", "units"):
            created = stored[CREATED][what]
            dispatched = stored[DISPATCHED][what]
            checks.equal(self.name, f"{what} created vs. prepared rows", created, prepared[what])
            checks.matches_rows(self.name, f"{what} dispatched", dispatched, committed[what])
        totals = {
            "shipments_dispatched": stored[DISPATCHED]["shipments"],
            "shipments_created": stored[CREATED]["shipments"],
        }
        return ServiceAudit(totals, checks.violations)


def create_shipment(
    state: State, request: CreateRequest, phase: str, unserved: Collection[str]
) -> Created | Refused:
    """Store an order's shipment, unless it has one or its country is among `unserved`."""
    country = request.address.country.strip()
    if country.casefold() in unserved:
        return Refused(
            RefusalCode.UNDELIVERABLE,
            f"country {country!r} is not served" if country else "no country",
        )
    key = f"shipment/{request.order_id}"
    if state.get(key) is not None:
        return Refused(
            RefusalCode.DUPLICATE_SHIPMENT, f"order {request.order_id} already has a shipment"
        )
    code = blake2b(request.order_id.encode(), digest_size=6, person=b"tracking").hexdigest()
    created = Created(
        tracking=f"T{code.upper()}", units=sum(quantity for _, quantity in request.allocation)
    )
    state[key] = _shipment(request, created, phase)
    return created


def _shipment(request: CreateRequest, created: Created, phase: str) -> dict[str, Any]:
    address = request.address
    place = [
        part
        for part in (address.city, address.region, address.postcode, address.country)
        if part is not None
    ]
    return {
        "phase": phase,
        "tracking": created.tracking,
        "units": created.units,
        "address": [address.name, address.street, *place],
    }


def _row_sums(row: LedgerRow) -> Iterable[tuple[str, int]]:
    units = sum(quantity for _, quantity in row.request["allocation"])
    return [("shipments", 1), ("units", units)]
