"""Compares the books of `deciding_shop` with the outcomes that its callers have got."""

from collections import Counter
from dataclasses import dataclass

# What an order of each kind asks for, and the codes with which it may end.
KINDS = {
    "plain": ({}, {""}),
    "waiting": ({"waits": True}, {""}),
    "gift": ({"has_gift": True}, {""}),
    "part": ({"has_part": True}, {""}),
    "refused": ({"has_part": True, "has_gift": True, "is_refused": True}, {"REFUSED"}),
    "cancelled": ({"has_gift": True}, {"", "E_CANCELLED"}),
    "hurried": ({}, {"", "E_TIMEOUT", "E_SERVICE_UNAVAILABLE"}),
}


def kind_of(name):
    return name.partition("-")[0]


@dataclass
class ShopBooks:
    """An order's name is its kind and a number, such as "gift-7"."""

    # The code and the value of each order.
    outcomes: dict[str, tuple[str, int | None]]
    # The id and the name of each row.
    sales: list[tuple[int, str]]
    payments: list[tuple[int, str]]
    units_sold: int
    points: dict[str, int]
    # The order, the key and the kind of each distinct call to the provider.
    charges: list[tuple[str, str, str]]

    def mismatches(self):
        """Return the surplus and the missing entries of each book that is wrong."""
        committed = {name: value for name, (code, value) in self.outcomes.items() if not code}
        due = [(sale, name) for name, sale in committed.items()]
        books = {
            "codes": (self._unexpected_codes(), []),
            "sales": ([sale for sale in self.sales if " " not in sale[1]], due),
            "extras": ([name for _, name in self.sales if " " in name], self._due_extras()),
            "payments": (self.payments, due),
            "stock": ([self.units_sold], [len(self.sales)]),
            "points": (self.points.items(), [(name, 1) for name in committed]),
            "captures": ([name for name, _ in self._calls("captured")], list(committed)),
            "holds": (self._calls("authorized") - self._calls("voided"), self._calls("captured")),
        }
        counted = {name: (Counter(found), Counter(right)) for name, (found, right) in books.items()}
        return {
            name: (found - right, right - found)
            for name, (found, right) in counted.items()
            if found != right
        }

    def _unexpected_codes(self):
        codes = ((name, code) for name, (code, _) in self.outcomes.items())
        return [(name, code) for name, code in codes if code not in KINDS[kind_of(name)][1]]

    def _due_extras(self):
        for name, (code, _) in self.outcomes.items():
            options, _ = KINDS[kind_of(name)]
            if "has_gift" in options and not code:
                yield f"{name} gift"
            if "has_part" in options:
                yield f"{name} part"
            if "has_part" in options and code:
                yield f"{name} part undone"

    def _calls(self, kind):
        return {(name, key) for name, key, what in self.charges if what == kind}
