"""The comparison of the providers' books with the log finds each kind of difference."""

import pytest

from chaos.provider_books import wrong_payments, wrong_points

PAID = ("paid", 255, "succeeded")


@pytest.mark.parametrize(
    ("payments", "expected"),
    [
        ([PAID, ("aborted", 90, "canceled")], []),
        ([], ["paid: captured [], due [255]"]),
        ([("paid", 254, "succeeded")], ["paid: captured [254], due [255]"]),
        ([PAID, PAID], ["paid: captured [255, 255], due [255]"]),
        ([PAID, ("aborted", 90, "succeeded")], ["aborted: captured [90], due []"]),
        ([PAID, ("aborted", 90, "requires_capture")], ["aborted: 90 still held"]),
    ],
)
def test_payments_are_compared_order_by_order(payments, expected):
    books = [
        {"metadata": {"key": f"{transaction}-authorize"}, "amount": amount, "status": status}
        for transaction, amount, status in payments
    ]
    assert list(wrong_payments({"paid": 255, "free": 0}, books)) == expected


@pytest.mark.parametrize(
    ("paid", "aborted", "expected"),
    [
        ("prepare commit", "prepare rollback", []),
        ("prepare commit", "rollback prepare", []),
        ("", "", ["paid"]),
        ("prepare", "prepare", ["aborted", "paid"]),
        ("prepare commit rollback", "prepare commit rollback", ["aborted", "paid"]),
    ],
)
def test_points_are_compared_order_by_order(paid, aborted, expected):
    messages = [
        {"key": f"{transaction}-redeem", "type": f"redeem.{kind}"}
        for transaction, kinds in (("paid", paid), ("aborted", aborted))
        for kind in kinds.split()
    ]
    assert [one.partition(":")[0] for one in wrong_points({"paid": 255}, messages)] == expected
