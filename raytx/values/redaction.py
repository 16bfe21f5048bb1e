"""Removes secrets from data and text that people see: logs, the console, the command line.

| Function | For | Hides |
|---|---|---|
| `redact` | messages, inputs and results | secret types and names, and text that looks secret |
| `redact_declared` | values that a program reads | secret types and names |
| `as_written` | transaction keys, business keys and labels | labels with secret names |
"""

import re
from base64 import b64decode
from collections.abc import Callable, Sequence
from functools import lru_cache
from typing import Any

from raytx.limits import NESTING_MAX, escape_control_characters
from raytx.values.value_types import Secret

REDACTED = "[redacted]"
# A name is secret if it ends like this, whatever its case and the marks between its words.
_NAME_ENDING = r"""
    (?: pass (?: word | wd | [_-]?phrase ) (?: [_-]? (?: confirm(?:ation)? | hash ) )?
      | secret | token | cv[cv] | security [_-]? code
      | (?: api | secret | private | access | signing | encryption ) [_-]? key
      | card [_-]? (?: number | num | no )
      | (?<![a-z0-9_]) (?: authorization | pan | pwd )
    ) \d?
"""
_FLAGS = re.IGNORECASE | re.VERBOSE
_ENDS_AS_SECRET = re.compile(rf"{_NAME_ENDING} \Z", _FLAGS)
_ASSIGNED = re.compile(
    rf"""
    (?! (?<=--) [\w-]{{1,32}} : \  )  # A message about a command's option begins like this.
    ( {_NAME_ENDING} \\?["']? \s*+ (?: => | [=:] ) \s*+ )
    (?! ["'] \[redacted\] ["'] )
    (?: \[redacted\]
      | b?" (?: [^"\\\n] | \\. )* "? | b?' (?: [^'\\\n] | \\. )* '? | \\" [^"\n]*+ "?
      | (?: (?: bearer | basic | token | apikey | key | bot ) \ ++ )?
        (?: \[redacted\] | (?: [^\s,;}}\])"'`] | [,;)"'`] (?=\w) (?! \w{{1,32}} [=:] ) )+ )
    )
    """,
    _FLAGS,
)
CARD_TOKEN = re.compile(r"(?<![A-Za-z0-9])tok_[A-Za-z0-9_\-]+")
_API_KEY = re.compile(r"\b(?:[sr]k_(?:live|test)|whsec)_[A-Za-z0-9+/=_]{8,}")
_PRIVATE_KEY = re.compile(
    r"-----BEGIN [A-Z ]{0,30}PRIVATE KEY[A-Z ]{0,30}-----(?s:.*?)(?:-----END [A-Z ]{0,60}-----|\Z)"
)
_SCHEME = re.compile(r"(?i:\b(bearer|basic)) ++([A-Za-z0-9._~+/=\-]{4,})")
_WORDS = re.compile(r"[A-Z]?[a-z]{1,15}(?:[-/][a-z]{1,15})?\.*")
# A password may contain an unescaped @ or /, but the digits after a host are its port.
_URL_LOGIN = re.compile(
    r"""://(?P<user> [^\s/:"\[?\#]* )
    (?: : (?P<password> [^\s/"]* | (?! \d{1,5} [/?\#] ) (?: (?!://) [^\s"@] )+ ) )? @""",
    re.VERBOSE,
)
# A longer user name without a password is taken for a token.
_USER_CHARS_MAX = 19
# Marks the end of a value that is quoted in the text of pydantic's ValidationError.
_REPORTED_END = ", input_type="
_REPORTED = re.compile(rf"input_value=.*?(?={_REPORTED_END})", re.DOTALL)
# A quick filter. Text that does not match this pattern cannot match any other pattern here.
_SUSPECT = re.compile(r"(?i)k_|\d{4}|[=:]|bearer|basic|whsec_|-----")
_CARD_INTS = range(10**12, 10**19)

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


def redact(value: Any, key: str = "", levels: int = NESTING_MAX) -> Any:
    """Copy plain data without its secrets, for display.

    Control characters are escaped, except newlines and tabs. `key` is the value's key in its parent
    map. Lists and maps deeper than `levels` are left out.
    """
    return _without_secrets(value, key, levels, _without_guessed)


def redact_declared(value: Any) -> Any:
    """Copy plain data without the values of secret types and names, and change nothing else."""
    return _without_secrets(value, "", NESTING_MAX, _as_scalar)


def as_written(name: Any) -> Any:
    """Return a key, or a map of labels, without guessing, and with control characters escaped."""
    if isinstance(name, dict):
        return _without_secrets(name, "", NESTING_MAX, escape_control_characters)
    return escape_control_characters(name)


def redact_summary(summary: dict[str, Any]) -> dict[str, Any]:
    """Redact a `TransactionSummary` that is plain data, except for what identifies it."""
    names = ("transaction", "key", "business_key", "labels")
    shown: dict[str, Any] = redact(summary)
    return shown | {name: as_written(summary[name]) for name in names} | {"wait": summary["wait"]}


def is_secret_name(key: str) -> bool:
    return _ends_as_secret(key[-64:])


@lru_cache(4_096)
def _ends_as_secret(key: str) -> bool:
    return _ENDS_AS_SECRET.search(key.replace(" ", "_")) is not None


def _without_secrets(value: Any, key: str, levels: int, shown: Callable[[Any], Any]) -> Any:
    if isinstance(value, Secret) or (key and is_secret_name(key) and value not in ("", None)):
        return REDACTED
    if not isinstance(value, (dict, list, tuple)):
        return shown(value)
    if levels == 0:
        return REDACTED
    if not isinstance(value, dict):
        return [_without_secrets(item, "", levels - 1, shown) for item in value]
    return {
        shown(name) if isinstance(name, str) else name: _without_secrets(
            item, str(name), levels - 1, shown
        )
        for name, item in value.items()
    }


def _as_scalar(value: Any) -> Any:
    return value if value is None or isinstance(value, (str, bool, int, float)) else str(value)


def _without_guessed(value: Any) -> Any:
    value = _as_scalar(value)
    if isinstance(value, str):
        return _redact_text(value)
    is_card = isinstance(value, int) and int(value) in _CARD_INTS and is_card_number(f"{value:d}")
    return REDACTED if is_card else value


def _redact_text(text: str) -> str:
    text = escape_control_characters(text)
    if _SUSPECT.search(text) is None:
        return text
    # Split at the last end marker, because every later `input_value=` would otherwise start a
    # futile search through the rest of the text.
    head, end, tail = text.rpartition(_REPORTED_END)
    text = _REPORTED.sub(f"input_value={REDACTED}", head + end) + tail
    for pattern in (_PRIVATE_KEY, CARD_TOKEN, _API_KEY):
        text = pattern.sub(REDACTED, text)
    text = _SCHEME.sub(_without_credentials, text)
    text = _URL_LOGIN.sub(_without_login, text)
    text = _ASSIGNED.sub(rf"\g<1>{REDACTED}", text)
    return replace_card_numbers(text, REDACTED)


def _without_login(url: re.Match[str]) -> str:
    user, password = url.groups()
    if password:
        # A library may have masked the password already, and a message may explain a URL's form.
        is_placeholder = password.strip("*") in ("", "PASSWORD")
        return url[0] if is_placeholder else f"://{user}:{REDACTED}@"
    # Many APIs take their key as the user name, with an empty password.
    is_key = password is not None or len(user) > _USER_CHARS_MAX
    return f"://{REDACTED}@" if user and is_key else url[0]


def _without_credentials(found: re.Match[str]) -> str:
    """Tell "Basic plan" and "bearer bonds" from the value of an `Authorization` header."""
    scheme, credentials = found.groups()
    is_basic = scheme.lower() == "basic"
    is_secret = _is_login(credentials) if is_basic else not _WORDS.fullmatch(credentials)
    return f"{scheme} {REDACTED}" if is_secret else found[0]


def _is_login(text: str) -> bool:
    try:
        login = b64decode(f"{text.rstrip('.=')}==").decode()
    except ValueError:
        return False
    return ":" in login and login.isprintable()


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
