"""The checks and the error of `State.take` and `State.add`."""

from typing import Any, Final

from raytx.orchestrator.limits import clipped
from raytx.orchestrator.values.redaction import redact

# Keys are shortened to this length, because they appear in replies, reports and errors.
KEY_SHOWN_CHARS_MAX: Final = 256
# A step's amounts are stored as 64-bit integers.
AMOUNT_MAX: Final = 2**63 - 1


class TooLittle(Exception):  # noqa: N818 - `except TooLittle` reads as the reason that it is
    """`State.take` found less than it needs, and has changed nothing.

    If the handler does not catch this error, its step is refused with E_TOO_LITTLE.

    Attributes:
        key: the key of the quantity.
        needed: the amount that the handler tried to take.
        value: the quantity, including the part that other flows hold.
        held: the part of the quantity that other flows hold.
    """

    def __init__(self, key: str, needed: int, value: int, held: int = 0) -> None:
        super().__init__(key, needed, value, held)
        self.key, self.needed, self.value, self.held = key, needed, value, held

    def __str__(self) -> str:
        held = f", of which {self.held} {_verb(self.held)} held" if self.held else ""
        needed = f"{self.needed} {_verb(self.needed)} needed"
        return f"key {shown(self.key)!r} has {self.value}{held}; {needed}"


class AmountError(Exception):
    """An amount can never be taken or added, so a retry of its step would not help."""


class AmountTypeError(AmountError, TypeError):
    """An amount is not an `int`."""


class AmountValueError(AmountError, ValueError):
    """An amount is negative or too large."""


def check_amount(method: str, key: str, amount: Any) -> None:
    call = f"state.{method}({shown(key)!r}, ...)"
    if not isinstance(amount, int) or isinstance(amount, bool):
        raise AmountTypeError(
            f"{call}: the amount must be an int, not {type(amount).__name__}: count in whole "
            "units, such as cents"
        )
    if amount < 0:
        other = "add" if method == "take" else "take"
        raise AmountValueError(
            f"{call}: the amount is negative: pass a positive one to state.{other}"
        )
    if amount > AMOUNT_MAX:
        raise AmountValueError(
            f"{call}: a step can {method} at most {AMOUNT_MAX}: use a larger unit"
        )


def checked_quantity(method: str, key: str, value: Any) -> int:
    if type(value) is not int:
        raise TypeError(
            f"state.{method}({shown(key)!r}, ...): the key's value must be an int, not "
            f"{type(value).__name__}: store the quantity under a key of its own"
        )
    return value


def shown(key: str) -> str:
    """Return a key redacted and shortened, for display to operators and clients."""
    return clipped(redact(key), KEY_SHOWN_CHARS_MAX)


def _verb(count: int) -> str:
    return "is" if count == 1 else "are"
