"""Labels: the names and values by which users find a transaction.

A label whose value is None is left out, and the others expire with their transaction. Values are
compared in Unicode's form NFC, but otherwise exactly, so an app should normalise values such as
e-mail addresses itself.
"""

import re
import unicodedata
from collections.abc import Mapping
from decimal import Decimal
from enum import Enum
from typing import Final
from uuid import UUID

from raytx.errors import invalid_input
from raytx.limits import ECHO_CHARS_MAX, clipped, has_control_characters
from raytx.values.plain import as_text

LABELS_MAX: Final = 8
VALUE_CHARS_MAX: Final = 256
_NAME: Final = re.compile(r"[A-Za-z][A-Za-z0-9_.-]{0,63}")
# The labels that raytx gives begin with this text. A search may name them, but an app may not.
_OWN_PREFIX: Final = "raytx:"

LabelValue = str | int | UUID | Enum | Decimal
Labels = tuple[tuple[str, str], ...]
"""Names and values as they are stored, sorted by name."""


def checked_labels(labels: object, field: str = "labels", *, is_search: bool = False) -> Labels:
    """Convert labels to their stored form, or raise an E_INVALID_INPUT error that names `field`.

    Stored labels and searched labels both pass through this function, so that they match. Error
    messages never quote a value, because values are often personal data.
    """
    if not isinstance(labels, Mapping):
        raise invalid_input(
            f'{field}: must be a dict such as {{"customer": "ann"}}; got {type(labels).__name__}',
            field,
        )
    if len(labels) > LABELS_MAX:
        raise invalid_input(
            f"{field}: at most {LABELS_MAX} labels are allowed; got {len(labels)}", field
        )
    prefix = _OWN_PREFIX if is_search else ""
    for name in labels:
        if not isinstance(name, str) or not _NAME.fullmatch(name.removeprefix(prefix)):
            raise invalid_input(
                f"{field}: {clipped(repr(name), ECHO_CHARS_MAX)} is not a valid name: use 1 to 64 "
                "letters, digits and _ . -, beginning with a letter",
                field,
            )
    return tuple(
        sorted((as_text(name), _text(field, name, value)) for name, value in labels.items())
    )


def parse_labels(texts: list[str], field: str) -> dict[str, str]:
    """Parse labels that a user typed as NAME=VALUE."""
    found: dict[str, str] = {}
    for text in texts:
        name, equals, value = text.partition("=")
        if not equals:
            raise invalid_input(
                f"{field}: write NAME=VALUE, such as customer=ann@example.org", field
            )
        if found.setdefault(name, value) != value:
            raise invalid_input(
                f"{field}: {clipped(name, ECHO_CHARS_MAX)!r} is given twice, but a transaction has "
                "only one value for each label",
                field,
            )
    return dict(checked_labels(found, field, is_search=True))


def _text(field: str, name: str, value: object) -> str:
    value = value.value if isinstance(value, Enum) else value
    if isinstance(value, bool):
        return "true" if value else "false"
    if isinstance(value, Decimal):
        # Equal numbers must give the same text, whatever their trailing zeros.
        whole, _, fraction = f"{value:f}".partition(".")
        value = f"{whole}.{fraction.rstrip('0')}".removesuffix(".")
    if not isinstance(value, str | int | UUID):
        raise invalid_input(
            f"{field}: {name} must be text, an integer, a Decimal, a UUID or an enum member; got "
            f"{type(value).__name__}",
            field,
        )
    text = unicodedata.normalize("NFC", as_text(value))
    if len(text) > VALUE_CHARS_MAX:
        raise invalid_input(
            f"{field}: {name} has {len(text)} characters, but the limit is {VALUE_CHARS_MAX}", field
        )
    if has_control_characters(text):
        raise invalid_input(f"{field}: {name} must not contain control characters", field)
    return text
