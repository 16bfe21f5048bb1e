"""The check of `commits_last_story.py` notices each way in which an order can be half done."""

from dataclasses import replace

import pytest

from replicas.deciding_books import ShopBooks

OUTCOMES = {"gift-1": ("", 1), "refused-2": ("REFUSED", None)}
SALES = [(1, "gift-1"), (2, "gift-1 gift"), (3, "refused-2 part"), (4, "refused-2 part undone")]
CHARGES = [
    ("gift-1", "a", "authorized"),
    ("gift-1", "a", "captured"),
    ("refused-2", "b", "authorized"),
    ("refused-2", "b", "voided"),
]
EXACT = ShopBooks(OUTCOMES, SALES, [(1, "gift-1")], 4, {"gift-1": 1}, CHARGES)


@pytest.mark.parametrize(
    ("change", "wrong"),
    [
        ({}, set()),
        ({"outcomes": OUTCOMES | {"plain-3": ("E_CANCELLED", None)}}, {"codes"}),
        ({"outcomes": OUTCOMES | {"gift-1": ("", 9)}}, {"sales", "payments"}),
        ({"sales": [*SALES, (5, "gift-1")], "units_sold": 5}, {"sales"}),
        ({"sales": [*SALES, (5, "refused-2")], "units_sold": 5}, {"sales"}),
        ({"sales": [*SALES, (5, "refused-2 gift")], "units_sold": 5}, {"extras"}),
        ({"sales": SALES[:-1], "units_sold": 3}, {"extras"}),
        ({"units_sold": 5}, {"stock"}),
        ({"payments": []}, {"payments"}),
        ({"points": {"gift-1": 2}}, {"points"}),
        ({"charges": CHARGES[:-1]}, {"holds"}),
        ({"charges": [*CHARGES, ("gift-1", "a", "voided")]}, {"holds"}),
        (
            {"charges": [*CHARGES, ("gift-1", "c", "authorized"), ("gift-1", "c", "captured")]},
            {"captures"},
        ),
    ],
)
def test_only_exact_books_pass(change, wrong):
    assert replace(EXACT, **change).mismatches().keys() == wrong
