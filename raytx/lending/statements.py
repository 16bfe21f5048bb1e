"""Tells from the words of a statement what it may do to the transaction in which it runs.

This is no parser, because raytx-web has no dependencies. If these patterns misjudge some exotic
SQL, refuse that SQL instead of teaching them more grammar.
"""

import re
from collections.abc import Mapping, Sequence
from enum import Flag, auto
from functools import lru_cache
from string.templatelib import Interpolation, Template
from typing import Any, Final


class Effect(Flag):
    NONE = 0
    # The statement is more than a query, a setting or a lock. A query may write in a function.
    WRITES = auto()
    # It has a part other than SET and LOCK, and so would fix a transaction's snapshot.
    QUERIES = auto()
    LOCKS = auto()
    LOCKS_ADVISORY = auto()
    LOCKS_OUT_WRITERS = auto()
    SETS_LOCAL = auto()
    SETS_SESSION = auto()
    SETS_READ_ONLY = auto()
    FIRES_TRIGGERS = auto()
    NESTS = auto()
    UNDOES = auto()
    PREPARES = auto()
    # It adds rows, and changes no others.
    ONLY_INSERTS = auto()
    SETS = SETS_LOCAL | SETS_SESSION


_CACHED_CHARS_MAX: Final = 2_000
# The text that stands for an unreadable statement or part. It counts as a write and as a lock.
_UNREADABLE: Final = " unknown pg_advisory_lock "
# The text that stands for a value, whose content is no SQL.
_VALUE: Final = " x "
_NO_CODE: Final = re.compile(r"""'[^']*'|("[^"]*")|--[^\n]*|/\*.*?\*/""", re.DOTALL)
_ADVISORY: Final = re.compile(r"pg_(?:try_)?advisory_", re.IGNORECASE)
_CALL: Final = re.compile(r'(\w+)"?\s*\(')
# A statement begins at one of these places, also in the body of a function.
_START: Final = r"(?:^|;|\$|\b(?:begin|then|else|loop)\s)\s*"
_NO_SETTING: Final = r"local\s|transaction\s|constraints\s"
_PATTERNS: Final = {
    Effect.WRITES: (
        r"(?:^|;)(?![\s(]*(?:(?:select|with|table|values|show|set|reset|lock)\b|;|$))"
        r"|\b(?:into|delete)\b|(?<!for )(?<!key )\bupdate\b"
    ),
    Effect.QUERIES: r"(?:^|;)(?!\s*(?:(?:set|reset|show|lock|savepoint|release)\b|;|$))",
    Effect.LOCKS: rf"\bfor (?:no key |key )?(?:update|share)\b|{_START}lock\s",
    Effect.LOCKS_OUT_WRITERS: (
        r"^(?:set\s[^;]*;\s*)*lock\s"
        r"(?![^;]*\bin (?:access share|row share|row exclusive|share update exclusive) mode)"
    ),
    Effect.SETS_LOCAL: rf"{_START}set local\s",
    Effect.SETS_SESSION: rf"{_START}(?:set (?!{_NO_SETTING})|reset\s)",
    Effect.SETS_READ_ONLY: (
        r"(?:^|;)\s*set (?:local |session )?transaction(?:\s[^;]*read only|_read_only (?:=|to) )"
        r"(?!off|false)"
    ),
    Effect.FIRES_TRIGGERS: "^set constraints all immediate",
    Effect.NESTS: r"(?:^|;)\s*(?:savepoint|release|rollback)\s",
    Effect.PREPARES: r"(?:^|;)\s*prepare transaction\b(?!\s*(?:as\b|\())",
    Effect.ONLY_INSERTS: r"^insert (?!.*(?:;.|\bon conflict\b))",
    Effect.UNDOES: r"(?:^|;)\s*rollback\s",
}
_TESTS: Final = [(effect, re.compile(pattern).search) for effect, pattern in _PATTERNS.items()]
_FIRING: Final = re.compile(r"\bset\s+constraints\s([^;']*?)\simmediate\b")
_SET_CONFIG: Final = re.compile(r"\bset_config\s*\(")
_SESSION_NAME: Final = re.compile(rf"{_START}(?:set|reset) (?:session )?(?!{_NO_SETTING})([\w.]+)")


def text_of(statement: object) -> str:
    """Return the SQL of any driver's statement. An unreadable one counts as a write and a lock."""
    if isinstance(statement, str):
        return statement
    if isinstance(statement, bytes):
        return statement.decode(errors="replace")
    if statement is None:
        # The driver sends a statement of its own, as for a savepoint, and that takes no lock.
        return "unknown"
    return _text_of_part(statement)


def statement_in(values: Sequence[object], options: Mapping[str, object]) -> object:
    """Return the statement among the arguments of a cursor's method."""
    return values[0] if values else options.get("query", options.get("statement"))


def effects_of(text: str, parameters: object = None) -> Effect:
    parse = _cached if len(text) <= _CACHED_CHARS_MAX else _read
    effects, scopes = parse(text)
    for scope in scopes:
        is_open = not scope.startswith(("true", "false"))
        is_local = scope.startswith("true") or (is_open and "False" not in repr(parameters))
        effects |= Effect.SETS_LOCAL if is_local else Effect.SETS_SESSION
    return effects


def is_one_query(text: str) -> bool:
    return bool(re.fullmatch(r"[ (]*(?:select|with|table)\b[^;]*;?", code_of(text)))


def calls_in(text: str) -> set[str]:
    """Return the words that may name the functions which a statement calls."""
    return set(_CALL.findall(text.lower()))


def words_in(text: str) -> set[str]:
    """Return the words that may name the tables which a statement uses."""
    return set(re.findall(r"\w+", text.lower()))


def fired_names(text: str) -> set[str]:
    """Return the words that may name the constraints which some SQL makes immediate."""
    return set(re.findall(r"[\w$]+", " ".join(_FIRING.findall(text.lower()))))


def session_names(text: str) -> set[str]:
    """Return the settings that a statement changes for longer than its transaction."""
    calls = re.findall(r"set_config\s*\(\s*'([\w.]+)'[^;()]*false", text.lower())
    return {*_SESSION_NAME.findall(code_of(text)), *calls}


def _text_of_part(part: Any) -> str:
    """Spell out a template string, or an object of `psycopg.sql` or `psycopg2.sql`.

    This needs no connection, and leaves out the values.
    """
    if isinstance(part, Template):
        return "".join(one if isinstance(one, str) else _text_of_field(one) for one in part)
    kinds = {kind.__name__ for kind in type(part).__mro__}
    if "Composable" not in kinds:
        return _UNREADABLE
    if "Composed" in kinds:
        return "".join(map(_text_of_part, part))
    if "SQL" in kinds:
        return str(part.as_string(None))
    if "Identifier" in kinds:
        # Only the `repr` shows the names in every version of both drivers.
        _, *names = re.findall(r"\w+", repr(part))
        return ".".join(f'"{name}"' for name in names)
    return _VALUE if kinds & {"Literal", "Placeholder"} else _UNREADABLE


def _text_of_field(field: Interpolation[object]) -> str:
    """In psycopg's template strings, the format `q` inserts SQL, and `i` an identifier."""
    if field.format_spec == "i" and isinstance(field.value, str):
        return '"{}"'.format(field.value.replace('"', '""'))
    return _text_of_part(field.value) if field.format_spec in ("q", "i") else _VALUE


def _read(text: str) -> tuple[Effect, tuple[str, ...]]:
    """Return the effects, and the last argument of each `set_config`."""
    code = code_of(text)
    # A lock that is missed would be released too early, so even a quoted name counts.
    effects = Effect.LOCKS | Effect.LOCKS_ADVISORY if _ADVISORY.search(text) else Effect.NONE
    for effect, test in _TESTS:
        if test(code):
            effects |= effect
    return effects, tuple(_last_argument(code, call.end()) for call in _SET_CONFIG.finditer(code))


_cached: Final = lru_cache(2_048)(_read)


def code_of(text: str) -> str:
    """Drop comments and text values, but keep those that stand for a boolean."""

    def replace(found: re.Match[str]) -> str:
        if found[1]:
            return re.sub(r"\W", "_", found[1])
        return {"'f'": "false", "'false'": "false", "'off'": "false"}.get(
            found[0], "x" if found[0].startswith("'") else " "
        )

    return " ".join(_NO_CODE.sub(replace, text.lower()).split())


def _last_argument(code: str, start: int) -> str:
    depth = 0
    for found in re.compile(r"[(),]").finditer(code, start):
        if found[0] == "(":
            depth += 1
        elif found[0] == ")":
            depth -= 1
        if depth < 0:
            return code[start : found.start()].strip()
        if found[0] == "," and not depth:
            start = found.end()
    return ""
