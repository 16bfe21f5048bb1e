"""The checks and the error of `State.take` and `State.add`, and the items of `State.holds`.

An amount outside 0 to 2**63 - 1, or a floor that is neither an `int` nor None, fails its step at
once with E_INVALID_INPUT. A step with an `ask_x` is retried instead, so that its call is not
forgotten.
"""

from collections.abc import Callable
from dataclasses import dataclass
from functools import cached_property
from typing import Any, Final, Self

from raytx.limits import clipped
from raytx.values.redaction import redact

# Keys are shortened to this length, because they appear in replies, reports and errors.
KEY_SHOWN_CHARS_MAX: Final = 256
# A step's amounts are stored as 64-bit integers.
AMOUNT_MAX: Final = 2**63 - 1


@dataclass(frozen=True, slots=True)
class Hold:
    """One waiting flow's reservation of one state key.

    Attributes:
        key: the key in the service's state.
        amount: how much of the quantity is reserved, or 1 if the flow has assigned to the key.
        transaction: the flow's transaction id.
    """

    key: str
    amount: int
    transaction: str


class TooLittle(Exception):  # noqa: N818 - `except TooLittle` reads as the reason that it is
    """`State.take` found less than it needs, and has changed nothing.

    If the handler does not catch this error, its step is refused with E_TOO_LITTLE.

    Attributes:
        key: the key of the quantity.
        needed: the amount that the handler tried to take.
        held: the part of the quantity that other flows hold.
    """

    def __init__(self, key: str, needed: int, value: int, held: int = 0) -> None:
        super().__init__(key, needed)
        self.key = key
        self.needed = needed
        self._value = value
        self.held = held
        self._lock: Callable[[], None] | None = None
        self._shows_value = False

    @cached_property
    def value(self) -> int:
        """The quantity, including the part that other flows hold.

        Using this attribute counts as a read of the key, so the step waits for other transactions
        that are changing the quantity.
        """
        if self._lock is not None:
            self._lock()
        return self._value

    @cached_property
    def args(self) -> tuple[Any, ...]:  # type: ignore[override]  # it can still be assigned
        """The key, `needed`, `value` and `held`. Like `value`, this attribute reads the key."""
        return self.key, self.needed, self.value, self.held

    def __reduce__(self) -> tuple[type[Self], tuple[str, int, int, int]]:
        return type(self), (self.key, self.needed, self.value, self.held)

    def __str__(self) -> str:
        if self._shows_value:
            held = f", of which {self.held} {_verb(self.held)} held" if self.held else ""
            needed = f"{self.needed} {_verb(self.needed)} needed"
            return f"key {shown(self.key)!r} has {self.value}{held}; {needed}"
        held = f" ({self.held} {_verb(self.held)} held)" if self.held else ""
        return f"key {shown(self.key)!r} has fewer than {self.needed} available{held}"


def with_lock(error: TooLittle, lock: Callable[[], None]) -> TooLittle:
    """Make an error lock its key before it reveals the value."""
    error._lock = lock  # noqa: SLF001 - hidden from the app, not from this module
    return error


def show_value(error: TooLittle) -> None:
    """Give an error the text that a step stored under release 0.2.0 had. This reads its key."""
    Exception.__init__(error, *error.args)
    error._shows_value = True  # noqa: SLF001 - hidden from the app, not from this module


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


def check_floor(key: str, floor: Any) -> None:
    if floor is None or (
        type(floor) is not bool and isinstance(floor, int) and abs(floor) <= AMOUNT_MAX
    ):
        return
    call = f"state.take({shown(key)!r}, ...)"
    if type(floor) is int:
        raise AmountValueError(
            f"{call}: `floor` must be within {AMOUNT_MAX} of 0: pass None for no floor at all"
        )
    raise AmountTypeError(
        f"{call}: `floor` must be an int or None, not {type(floor).__name__}: count in whole "
        "units, such as cents"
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
