"""Notices the cells of an export that speak of money going back to the customer.

These are heuristics, so a sign may only make an order unclear.
"""

import re
from collections.abc import Container, Sequence
from enum import Flag, auto
from typing import Final

from raytx.tables.table import plain_name


class Sign(Flag):
    NONE = 0
    # A refund, credit, return or void, which an amount in the same row may account for.
    REFUND = auto()
    # A reversal, chargeback or dispute, which does not show that the order has aborted.
    REVERSAL = auto()


# These patterns match plain names, which have neither spaces nor capitals.
_REVERSAL: Final = re.compile(r"revers|charged?back|dispute")
_CREDIT: Final = re.compile(r"credit(?!card)")
_UNDOING: Final = re.compile(r"return|void")
_TYPE: Final = re.compile(r"type|category|kind|event|action$|operation$|activity$")
_STATUS: Final = re.compile(r"status|state$")
# In a column about the means of payment, "credit" is a kind of card.
_MEANS: Final = re.compile(r"card|method|instrument|funding|source|account|tender")
_NOTHING: Final = re.compile(r"|false|no?|none|null|na|([a-z]{3})?0+([a-z]{3})?")


class RefundSigns:
    """Looks through the columns of a file, except for those at the positions in `used`."""

    def __init__(self, header: Sequence[str], used: Container[int]) -> None:
        names = {at: plain_name(name) for at, name in enumerate(header) if at not in used}
        self._named = {at: sign for at, name in names.items() if (sign := _sign_of_name(name))}
        self._words = [at for at, name in names.items() if is_type(name) or _STATUS.search(name)]
        self._types = [at for at in self._words if is_type(names[at])]
        self._means = {at for at in self._words if _MEANS.search(names[at])}

    def in_row(self, cells: Sequence[str]) -> Sign:
        found = Sign.NONE
        for at, sign in self._named.items():
            if not _NOTHING.fullmatch(plain_name(cells[at])):
                found |= sign
        for at in self._words:
            word = plain_name(cells[at])
            found |= _sign_of_name(word) if at in self._means else sign_of_word(word)
        return found

    def has_type(self, cells: Sequence[str]) -> bool:
        return any(cells[at].strip() for at in self._types if at not in self._means)


def is_type(column: str) -> bool:
    """Whether a column says what kind of movement a row is, rather than how a payment stands."""
    return _TYPE.search(plain_name(column)) is not None


def sign_of_word(word: str) -> Sign:
    """Judge the value of a type or status."""
    name = plain_name(word)
    goes_back = _CREDIT.search(name) or _UNDOING.search(name)
    return _sign_of_name(name) or (Sign.REFUND if goes_back else Sign.NONE)


def _sign_of_name(name: str) -> Sign:
    if _REVERSAL.search(name):
        return Sign.REVERSAL
    return Sign.REFUND if "refund" in name else Sign.NONE
