"""Converts stored values to JSON data for an export, without changing any number.

NaN and the infinities become strings, because JSON has no form for them.
"""

import base64
import json
import math
from datetime import date, time, timedelta
from decimal import Decimal
from enum import Enum
from typing import Any, Final

from pydantic_core import to_jsonable_python

from raytx.values.redaction import CARD_TOKEN, REDACTED, is_secret_name
from raytx.values.value_types import Secret

# Readers round larger integers as soon as a column also contains a fraction.
EXACT_INT_MAX: Final = 2**53


class JsonValues:
    """Converts values, and counts in `redacted` the secrets that it has left out.

    Unlike `redact`, this class does not guess that a long number is a card number, because it would
    then also remove barcodes, times and amounts. A number that JSON readers would round or refuse,
    such as a `Decimal`, becomes text.
    """

    def __init__(self, *, reveal_secrets: bool) -> None:
        self._reveals = reveal_secrets
        self.redacted = 0

    def of(self, value: Any, name: str = "") -> Any:
        """Convert a value; `name` is its key in the state or in its parent map."""
        if not self._reveals and _is_secret(value, name):
            self.redacted += 1
            return REDACTED
        if isinstance(value, dict):
            return self._of_map(value)
        if isinstance(value, list | tuple):
            return [self.of(item) for item in value]
        if isinstance(value, set | frozenset):
            return sorted(map(self.of, value), key=json.dumps)
        if isinstance(value, Secret):
            return self.of(value.get_secret_value())
        return self.of(value.value) if isinstance(value, Enum) else self._of_scalar(value)

    def of_key(self, key: str) -> str:
        """Convert a key of the state. A redacted key gets a number, so that it stays unique."""
        shown = self._of_text(key)
        return key if shown == key else f"{shown}#{self.redacted}"

    def _of_scalar(self, value: Any) -> Any:
        return self._of_text(value) if isinstance(value, str) else _scalar(value)

    def _of_text(self, text: str) -> str:
        if self._reveals:
            return text
        shown, count = CARD_TOKEN.subn(REDACTED, text)
        self.redacted += count
        return shown

    def _of_map(self, value: dict[Any, Any]) -> Any:
        pairs = [
            (self.of(key), self.of(item, key if isinstance(key, str) else ""))
            for key, item in value.items()
        ]
        found = {key if isinstance(key, str) else json.dumps(key): item for key, item in pairs}
        # Keys such as 1 and "1" have the same text, so an object would lose one of their values.
        return found if len(found) == len(pairs) else [list(pair) for pair in pairs]


def _is_secret(value: Any, name: str) -> bool:
    return isinstance(value, Secret) or (is_secret_name(name) and value not in ("", None))


def _scalar(value: Any) -> Any:
    if isinstance(value, int):
        # Unlike `Decimal`, `str` refuses an integer with thousands of digits.
        return value if abs(value) <= EXACT_INT_MAX else format(Decimal(value), "f")
    if isinstance(value, float):
        return value if math.isfinite(value) else json.dumps(value)
    if isinstance(value, bytes | bytearray):
        return base64.b64encode(value).decode()
    if isinstance(value, date | time):
        return value.isoformat()
    if isinstance(value, timedelta):
        return to_jsonable_python(value)
    return None if value is None else str(value)
