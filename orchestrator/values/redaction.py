"""Removes secrets from data and text that people see: logs, the console, the command line.

In text, a card number is a run of 13 to 19 digits, which may be written in groups. The input that a
pydantic `ValidationError` quotes is removed too.
"""

import re
from typing import Any

from raytx.orchestrator.limits import NESTING_MAX, escape_control_characters
from raytx.orchestrator.values.value_types import Secret

REDACTED = "[redacted]"
_SECRET_KEYS = frozenset(
    {
        "authorization",
        "password",
        "passwd",
        "secret",
        "token",
        "api_key",
        "card_number",
        "pan",
        "cvv",
    }
)
_SECRET_SUFFIXES = ("_token", "_secret", "_password", "_api_key")
# Only integers with 14 or more digits count as card numbers, because Unix milliseconds have 13.
_CARD_DIGITS_INT_MIN = 10**13
CARD_TOKEN = re.compile(r"(?<![A-Za-z0-9])tok_[A-Za-z0-9_\-]+")
_BEARER = re.compile(r"(?i)\b(bearer|basic) +[A-Za-z0-9._~+/=\-]{4,}")
_ASSIGNED = re.compile(
    r"(?i)\b((?:\w*_)?(?:authorization|password|passwd|secret|token|api_key|card_number|cvv)[\"']?\s*[=:]\s*)"
    r"(?:\[redacted\]|\"[^\"]*\"|'[^']*'|[^\s,;}\])]+)"
)
# Marks the end of a value that is quoted in the text of pydantic's ValidationError.
_REPORTED_END = ", input_type="
_REPORTED = re.compile(rf"input_value=.*?(?={_REPORTED_END})", re.DOTALL)
# A quick filter. Text that does not match this pattern cannot match any other pattern here.
_SUSPECT = re.compile(r"(?i)tok_|\d{4}|[=:]|bearer|basic")
# Digits inside a transaction id (32 lower-case hexadecimal digits) are not a card number. Neither
# is a position of the change feed, whose 16 digits begin with zeros.
_CARD = re.compile(
    r"(?P<position>\b000\d{13}-[0-9a-f]{1,32}\b)|"
    r"(?<![0-9a-f])"
    r"(?:\d{13,19}|\d{4}([ -])\d{4}\2\d{4}\2\d{1,7}|\d{4}([ -])\d{6}\3\d{5})"
    r"(?![0-9a-f])"
)


def redact(value: Any, key: str = "", levels: int = NESTING_MAX) -> Any:
    """Copy plain data without its secrets, for display.

    Secrets are `SecretStr` and `SecretBytes`, the values of secret keys, card tokens (`tok_...`)
    and card numbers. Control characters are escaped, except newlines and tabs. `key` is the value's
    key in its parent map. Lists and maps deeper than `levels` are left out.
    """
    if isinstance(value, Secret) or (key and is_secret_name(key) and value not in ("", None)):
        return REDACTED
    if isinstance(value, str):
        return _redact_text(value)
    if isinstance(value, (dict, list, tuple)):
        return _redact_items(value, levels)
    if isinstance(value, int) and _CARD_DIGITS_INT_MIN <= value < 10**19:
        return REDACTED
    return (
        value
        if value is None or isinstance(value, (bool, int, float))
        else _redact_text(str(value))
    )


def _redact_items(value: dict[Any, Any] | list[Any] | tuple[Any, ...], levels: int) -> Any:
    if levels == 0:
        return REDACTED
    if isinstance(value, dict):
        return {
            redact(name) if isinstance(name, str) else name: redact(item, str(name), levels - 1)
            for name, item in value.items()
        }
    return [redact(item, "", levels - 1) for item in value]


def is_secret_name(key: str) -> bool:
    name = key.lower()
    return name in _SECRET_KEYS or name.endswith(_SECRET_SUFFIXES)


def _redact_text(text: str) -> str:
    text = escape_control_characters(text)
    if _SUSPECT.search(text) is None:
        return text
    # Split at the last end marker, because every later `input_value=` would otherwise start a
    # futile search through the rest of the text.
    head, end, tail = text.rpartition(_REPORTED_END)
    text = _REPORTED.sub(f"input_value={REDACTED}", head + end) + tail
    text = _BEARER.sub(rf"\1 {REDACTED}", CARD_TOKEN.sub(REDACTED, text))
    text = _ASSIGNED.sub(rf"\g<1>{REDACTED}", text)
    return _CARD.sub(lambda found: found["position"] or REDACTED, text)
