"""Any sequence of prepares, commits and rollbacks conserves the services' units and money."""

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from raytx.actors.service import NotYet, Refused
from raytx.actors.shop.inventory import Inventory
from raytx.actors.shop.notification import Notification
from raytx.actors.shop.payment import Payment
from raytx.actors.shop.shipping import Shipping
from raytx.testing.benches import ServiceBench

SKUS = ["A", "B", "C"]
ORDERS = ["o1", "o2", "o3", "o4"]
RETURNS = ["r1", "r2"]
ACCOUNTS = ["ada", "bob"]
CARD = "0" * 32

units = st.lists(st.tuples(st.sampled_from(SKUS), st.integers(1, 5)), min_size=1, max_size=3)
orders = st.sampled_from(ORDERS)
amounts = st.integers(0, 8)
accounts = st.sampled_from(ACCOUNTS)
currencies = st.sampled_from(["GBP", "GBP", "GBP", "EUR"])

inventory_requests = st.one_of(
    st.tuples(st.just("reserve"), st.fixed_dictionaries({"order_id": orders, "lines": units})),
    st.tuples(
        st.just("restock"),
        st.fixed_dictionaries(
            {"order_id": orders, "return_id": st.sampled_from(RETURNS), "lines": units}
        ),
    ),
    st.tuples(
        st.just("receive"),
        st.fixed_dictionaries(
            {
                "lines": st.lists(
                    st.fixed_dictionaries(
                        {"sku": st.sampled_from(SKUS), "quantity": st.integers(0, 6)}
                    ),
                    max_size=3,
                )
            }
        ),
    ),
)

payment_requests = st.one_of(
    st.tuples(
        st.just("authorize"),
        st.fixed_dictionaries(
            {
                "order_id": orders,
                "account": accounts,
                "amount_minor": amounts,
                "currency": currencies,
                "card_fingerprint": st.just(CARD),
            }
        ),
    ),
    st.tuples(
        st.just("refund"),
        st.fixed_dictionaries(
            {
                "order_id": orders,
                "return_id": st.sampled_from(RETURNS),
                "account": accounts,
                "amount_minor": amounts,
            }
        ),
    ),
    st.tuples(
        st.just("deposit"),
        st.fixed_dictionaries(
            {
                "lines": st.lists(
                    st.fixed_dictionaries(
                        {
                            "account": accounts,
                            "amount_minor": amounts,
                            "currency": currencies,
                            "blocked": st.sampled_from([None, None, None, True, False]),
                        }
                    ),
                    max_size=3,
                )
            }
        ),
    ),
)

shipping_requests = st.tuples(
    st.just("create"),
    st.fixed_dictionaries(
        {
            "order_id": orders,
            "warehouse": st.just("main"),
            "allocation": units,
            "address": st.fixed_dictionaries(
                {
                    "name": st.just("Ada"),
                    "street": st.just("High Street"),
                    "city": st.just("York"),
                    "country": st.sampled_from(["United Kingdom", "Antarctica", ""]),
                }
            ),
        }
    ),
)

# Services keep nothing outside their state, so all examples can share these instances.
INVENTORY = Inventory()
PAYMENT = Payment()
NOTIFICATION = Notification()
SERVICES = {
    "inventory": (INVENTORY, inventory_requests),
    "payment": (PAYMENT, payment_requests),
    "shipping": (Shipping(), shipping_requests),
}


def is_yes(result):
    return not isinstance(result, Refused | NotYet)


def drive(bench, data, requests, steps):
    """Prepare requests and settle open ones, with an audit after each."""
    open_ = []
    for number in range(steps):
        if open_ and data.draw(st.booleans()):
            transaction, operation = open_.pop(data.draw(st.integers(0, len(open_) - 1)))
            settle = bench.commit if data.draw(st.booleans()) else bench.rollback
            settle(transaction, operation)
        else:
            operation, request = data.draw(requests)
            before = bench.state.snapshot()
            if is_yes(bench.prepare(f"t{number:03}", operation, request)):
                open_.append((f"t{number:03}", operation))
            else:
                # A refusal or a `NotYet` changes nothing.
                assert bench.state.snapshot() == before
        assert bench.audit().violations == []
    return open_


@pytest.mark.parametrize("name", SERVICES)
@settings(max_examples=60, deadline=None)
@given(data=st.data(), steps=st.integers(1, 25))
def test_the_books_balance_after_every_step(name, data, steps):
    service, requests = SERVICES[name]
    drive(ServiceBench(service), data, requests, steps)


@pytest.mark.parametrize("name", SERVICES)
@settings(max_examples=40, deadline=None)
@given(data=st.data(), steps=st.integers(1, 20))
def test_open_steps_can_be_settled_in_any_order(name, data, steps):
    """No commit or rollback depends on another one, and nothing is held at the end."""
    service, requests = SERVICES[name]
    bench = ServiceBench(service)
    for transaction, operation in data.draw(st.permutations(drive(bench, data, requests, steps))):
        settle = bench.commit if data.draw(st.booleans()) else bench.rollback
        settle(transaction, operation)
    audit = bench.audit()
    assert audit.violations == []
    held = ("units_reserved", "held_minor", "shipments_created")
    assert [audit.totals[total] for total in held if total in audit.totals] == [0]


@pytest.mark.parametrize("name", ["inventory", "payment"])
@settings(max_examples=40, deadline=None)
@given(data=st.data(), steps=st.integers(1, 20))
def test_rolling_back_all_open_steps_leaves_only_the_committed_effects(name, data, steps):
    """An aborted transaction has no effect: the committed requests alone give the same totals."""
    service, requests = SERVICES[name]
    bench = ServiceBench(service)
    for transaction, operation in drive(bench, data, requests, steps):
        bench.rollback(transaction, operation)
    audit = bench.audit()
    assert audit.totals == committed_only(name, bench)


def committed_only(name, bench):
    rows = [row for row in bench.rows.values() if row.state == "COMMITTED"]
    if name == "inventory":
        received, sold, returned = (
            total_units(rows, kind) for kind in ("receive", "reserve", "restock")
        )
        return {
            "units_sold": sold,
            "units_returned": returned,
            "units_received": received,
            "units_reserved": 0,
            "units_on_hand": received + returned - sold,
            "skus": len(
                {
                    line["sku"]
                    for row in rows
                    if row.operation == "receive"
                    for line in row.request["lines"]
                }
            ),
        }
    lines = [line for row in rows if row.operation == "deposit" for line in row.request["lines"]]
    deposited = sum(line["amount_minor"] for line in lines)
    captured, refunded = (
        sum(row.request["amount_minor"] for row in rows if row.operation == kind)
        for kind in ("authorize", "refund")
    )
    return {
        "deposited_minor": deposited,
        "captured_minor": captured,
        "refunded_minor": refunded,
        "held_minor": 0,
        "balance_minor": deposited + refunded - captured,
        "accounts": len({line["account"] for line in lines}),
    }


def total_units(rows, operation):
    lines = [line for row in rows if row.operation == operation for line in row.request["lines"]]
    return sum(line["quantity"] if isinstance(line, dict) else line[1] for line in lines)


@pytest.mark.parametrize("name", SERVICES)
@settings(max_examples=40, deadline=None)
@given(data=st.data(), steps=st.integers(3, 20))
def test_purged_rows_never_make_an_audit_fail(name, data, steps):
    """Retention may delete any settled rows, and the state must still match the remaining rows."""
    service, requests = SERVICES[name]
    bench = ServiceBench(service)
    drive(bench, data, requests, steps)
    settled = sorted(key for key, row in bench.rows.items() if row.state != "PREPARED")
    for key in settled[: data.draw(st.integers(0, len(settled)))]:
        del bench.rows[key]
    assert bench.audit(purged=True).violations == []


@settings(max_examples=40, deadline=None)
@given(data=st.data(), field=st.integers(0, 4), change=st.integers(-3, 3).filter(bool))
def test_the_audit_finds_any_changed_number_of_a_sku(data, field, change):
    bench = ServiceBench(INVENTORY)
    drive(bench, data, inventory_requests, 12)
    bench.done("u1", "receive", {"lines": [{"sku": "A", "quantity": 5}]})
    sku = bench.state["sku/A"]
    sku[field] += change
    bench.state["sku/A"] = sku
    assert any(text.startswith("sku A: ") for text in bench.audit().violations)


MONEY = [
    "balance_minor",
    "held_minor",
    "deposited_minor",
    "captured_minor",
    "refunded_minor",
    "deposits_open",
]


@settings(max_examples=40, deadline=None)
@given(data=st.data(), field=st.sampled_from(MONEY), change=st.integers(-3, 3).filter(bool))
def test_the_audit_finds_any_changed_number_of_an_account(data, field, change):
    bench = ServiceBench(PAYMENT)
    bench.done("s1", "deposit", {"lines": [{"account": "ada", "amount_minor": 9}]})
    drive(bench, data, payment_requests, 12)
    account = bench.state["account/ada"]
    account[field] += change
    bench.state["account/ada"] = account
    assert any(text.startswith("account ada: ") for text in bench.audit().violations)


@settings(max_examples=60, deadline=None)
@given(sends=st.lists(st.tuples(orders, st.sampled_from([None, "+44 20"])), max_size=12))
def test_each_order_gets_each_notification_once(sends):
    bench = ServiceBench(NOTIFICATION)
    for number, (order, phone) in enumerate(sends):
        bench.perform(
            f"t{number:02}",
            "send",
            {
                "order_id": order,
                "tracking": "T1",
                "amount_minor": 1,
                "currency": "GBP",
                "email": "a@b",
                "phone": phone,
            },
        )
    audit = bench.audit()
    assert audit.violations == []
    assert audit.totals["messages"] == len({o for o, _ in sends}) + len(
        {o for o, phone in sends if phone}
    )
