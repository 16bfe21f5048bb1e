"""Recognizes the numbers of payment cards, by their issuer's prefix, length and check digit."""

import re
from collections.abc import Sequence

_ISSUED = re.compile(
    r"""
    4 \d{12} (?: \d{3} | \d{6} )?                    # Visa
    | (?: 5[1-5] | 2[2-7] ) \d{14}                   # Mastercard, Mir
    | 3[47] \d{13}                                   # American Express
    | 3[0689] \d{12,17}                              # Diners Club
    | (?: 35 | 5[06-8] | 6\d | 8[12] ) \d{14,17}     # JCB, Maestro, Discover, UnionPay, RuPay
    """,
    re.VERBOSE,
)
# Digits in a hexadecimal id or digest are no card's, and neither is the fraction of a number.
_DIGITS = re.compile(
    r"(?P<other>\b(?=\d*+[a-f])[0-9a-f]{24,}+\b|\b000\d{13}-[0-9a-f]{1,32}\b|\b\d++\.\d++)"
    r"|\d{4,}+(?:[ -]\d++)*",
    re.ASCII,
)
_GROUP_DIGITS = range(3, 8)
_GROUPS_MAX = 5
_DOUBLED = (0, 2, 4, 6, 8, 1, 3, 5, 7, 9)


def is_card_number(digits: str) -> bool:
    if not _ISSUED.fullmatch(digits):
        return False
    # This is the Luhn check of ISO/IEC 7812.
    plain = sum(map(int, digits[-1::-2]))
    doubled = sum(_DOUBLED[int(digit)] for digit in digits[-2::-2])
    return (plain + doubled) % 10 == 0


def replace_card_numbers(text: str, replacement: str) -> str:
    """Replace each card number, which may be written in groups and stand among other numbers."""
    return _DIGITS.sub(lambda found: found["other"] or _in_groups(found[0], replacement), text)


def _in_groups(text: str, replacement: str) -> str:
    # Groups of digits have the even positions, and their separators the odd ones.
    parts = re.split(r"([ -])", text)
    kept = []
    at = 0
    while at < len(parts):
        groups = _groups_of_card(parts[at : at + 2 * _GROUPS_MAX : 2])
        kept.append(replacement if groups else parts[at])
        at += 2 * (groups or 1)
        kept += parts[at - 1 : at]
    return "".join(kept)


def _groups_of_card(groups: Sequence[str]) -> int:
    """Return how many of the first groups form a card number, or 0 if they form none."""
    for count in range(len(groups), 0, -1):
        is_written_so = count == 1 or all(len(group) in _GROUP_DIGITS for group in groups[:count])
        if is_written_so and is_card_number("".join(groups[:count])):
            return count
    return 0
