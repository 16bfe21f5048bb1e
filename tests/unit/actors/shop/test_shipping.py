"""Shipping's handlers, called directly, and its audit of wrong data."""

import pytest

from raytx.actors.models import RefusalCode
from raytx.actors.service import Refused
from raytx.actors.shop.shipping import Shipment, Shipping
from raytx.errors import DefiniteError
from raytx.testing.benches import ServiceBench


def create(order, country="United Kingdom", allocation=(("A", 2), ("B", 1))):
    address = {"name": "Ada", "street": "1 High Street", "city": "York", "country": country}
    return {
        "order_id": order,
        "address": address,
        "warehouse": "main",
        "allocation": [list(a) for a in allocation],
    }


@pytest.fixture
def bench():
    return ServiceBench(Shipping())


def test_a_shipment_is_created_at_prepare_and_dispatched_at_commit(bench):
    result = bench.prepare("t1", "create", create("o1"))
    assert result.units == 3
    assert bench.state["shipment/o1"]["phase"] == "CREATED"
    bench.commit("t1", "create")
    assert bench.state["shipment/o1"] == {
        "phase": "DISPATCHED",
        "tracking": result.tracking,
        "units": 3,
        "address": ["Ada", "1 High Street", "York", "United Kingdom"],
    }


def test_a_cancelled_shipment_is_removed_and_keeps_its_tracking_number_on_retry(bench):
    first = bench.prepare("t1", "create", create("o1"))
    bench.rollback("t1", "create")
    assert len(bench.state) == 0
    assert bench.prepare("t2", "create", create("o1")) == first
    assert bench.prepare("t3", "create", create("o2")).tracking != first.tracking


@pytest.mark.parametrize("country", ["", "  ", "Antarctica", "AQ", " antarctica "])
def test_a_country_that_is_not_served_is_refused(bench, country):
    assert bench.prepare("t1", "create", create("o1", country)).code == RefusalCode.UNDELIVERABLE
    assert len(bench.state) == 0


def test_the_countries_not_served_are_configured():
    bench = ServiceBench(Shipping(unserved=["Ruritania"]))
    assert bench.prepare("t1", "create", create("o1", "RURITANIA")) == Refused(
        RefusalCode.UNDELIVERABLE, "country 'RURITANIA' is not served"
    )
    assert bench.prepare("t2", "create", create("o1", "Antarctica")).units == 3


def test_an_order_has_at_most_one_shipment(bench):
    bench.done("t1", "create", create("o1"))
    assert bench.prepare("t2", "create", create("o1")).code == RefusalCode.DUPLICATE_SHIPMENT


def test_an_allocation_may_sum_many_lines_of_one_sku(bench):
    assert (
        bench.prepare("t1", "create", create("o1", allocation=[("A", 20_000_000)])).units
        == 20_000_000
    )


@pytest.mark.parametrize("allocation", [[], [("A", 0)], [("A", 1.0)], [("A", True)]])
def test_an_allocation_has_whole_positive_units(bench, allocation):
    with pytest.raises(DefiniteError, match="E_INVALID_INPUT: allocation"):
        bench.prepare("t1", "create", create("o1", allocation=allocation))


@pytest.fixture
def books(bench):
    bench.done("t1", "create", create("o1"))
    bench.prepare("t2", "create", create("o2"))
    bench.prepare("t3", "create", create("o3"))
    bench.rollback("t3", "create")
    bench.prepare("t4", "create", create("o4", ""))
    assert bench.audit().violations == []
    assert bench.audit().totals == {"shipments_dispatched": 1, "shipments_created": 1}
    return bench


@pytest.mark.parametrize(
    ("order", "change", "found"),
    [
        ("o1", {"phase": "CREATED"}, "shipments created vs. prepared rows: 2 is not 1"),
        (
            "o2",
            {"phase": "DISPATCHED"},
            "shipments dispatched: the state says 2, but the ledger's rows add up to 1",
        ),
        (
            "o1",
            {"units": 4},
            "units dispatched: the state says 4, but the ledger's rows add up to 3",
        ),
        ("o2", {"units": 4}, "units created vs. prepared rows: 4 is not 3"),
    ],
)
def test_the_audit_finds_a_broken_shipment(books, order, change, found):
    books.state[f"shipment/{order}"] = {**books.state[f"shipment/{order}"], **change}
    assert f"shipping: {found}" in books.audit().violations


def test_the_audit_finds_a_lost_row_unless_rows_were_purged(books):
    del books.rows["t1", "create"]
    assert (
        "shipping: shipments dispatched: the state says 1, but the ledger's rows add up to 0"
        in books.audit().violations
    )
    assert books.audit(purged=True).violations == []


def test_a_query_returns_the_status_of_a_shipment(bench):
    created = bench.prepare("t1", "create", create("o1"))
    shipment = Shipment(phase="CREATED", tracking=created.tracking, units=3)
    assert bench.query("shipment", {"order_id": "o1"}) == shipment
    bench.commit("t1", "create")
    assert bench.query("shipment", {"order_id": "o1"}).phase == "DISPATCHED"
    assert bench.query("shipment", {"order_id": "o2"}).code == RefusalCode.UNKNOWN_ORDER
