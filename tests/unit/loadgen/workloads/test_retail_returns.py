from __future__ import annotations

from msgspec.structs import replace

from raytx.loadgen.workloads.baskets import Basket, Baskets, Line
from raytx.loadgen.workloads.online_retail_csv import CreditNote, Return, match_returns

MUG = Line("22423", 4, 1_275)


def baskets(*orders: tuple[str, list[Line]]) -> Baskets:
    made = []
    for number, (customer, lines) in enumerate(orders):
        made.append(Basket(str(536_365 + number), customer, "France", lines))
    return made


def note(after: int, *lines: Line, customer: str = "17850", invoice: str = "C1") -> CreditNote:
    return CreditNote(invoice, customer, after, list(lines))


def back(quantity: int) -> Line:
    return Line(MUG.sku, quantity, MUG.unit_price_minor)


def test_a_return_matches_the_latest_suitable_earlier_sale():
    found = match_returns(
        baskets(("17850", [MUG]), ("17850", [MUG]), ("17850", [MUG])), [note(2, back(3))]
    )
    assert found.matched == [Return("C1", after=2, order=1, lines=(back(3),))]
    assert found.unmatched_lines == 0


def test_returns_never_exceed_the_sale():
    sold = baskets(("17850", [MUG]), ("17850", [MUG]))
    found = match_returns(
        sold, [note(2, back(3)), note(2, back(3), invoice="C2"), note(2, back(3), invoice="C3")]
    )
    assert [(item.note, item.order) for item in found.matched] == [("C1", 1), ("C2", 0)]
    assert found.unmatched_lines == 1


def test_customer_price_and_quantity_must_match():
    sold = baskets(("17850", [MUG]))
    other = [
        note(1, back(1), customer="13047"),
        note(1, replace(MUG, unit_price_minor=1_200)),
        note(1, back(5)),
    ]
    found = match_returns(sold, other)
    assert list(found.matched) == []
    assert found.unmatched_lines == 3


def test_a_later_sale_does_not_count():
    found = match_returns(baskets(("13047", [MUG]), ("17850", [MUG])), [note(1, back(1))])
    assert found.unmatched_lines == 1


def test_a_credit_note_for_two_orders_gives_a_return_for_each():
    tray = Line("23407", 2, 995)
    sold = baskets(("17850", [MUG]), ("17850", [tray, tray]))
    found = match_returns(sold, [note(2, back(1), tray, tray)])
    assert found.matched == [
        Return("C1", after=2, order=0, lines=(back(1),)),
        Return("C1", after=2, order=1, lines=(tray, tray)),
    ]
