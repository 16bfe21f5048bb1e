"""The server settings in a Django alias's `OPTIONS`, such as "-c search_path=shop".

A service with a URL of its own sets them in each step, and not when it connects: the URL may lead
to a pooler that refuses them, and a new search path or role could hide raytx's existing tables.
"""

import re
from collections.abc import Iterator, Mapping
from contextlib import suppress
from typing import Any, Final
from weakref import WeakKeyDictionary

import psycopg

from raytx.storage.postgres.connection import connect, watched_link

_REPLACED: Final = {"lock_timeout": "lock_timeout_ms", "statement_timeout": "statement_timeout_ms"}
_UNITS_MS: Final = {"ms": 1, "s": 1_000, "min": 60_000, "h": 3_600_000, "d": 86_400_000}
# These have no effect, or cannot be set, once a transaction has begun.
_AT_LOGIN: Final = re.compile(
    r"default_transaction_(?!isolation)\w+|transaction_(?!timeout)\w+|\w+_preload_libraries"
    r"|log_(dis)?connections|client_encoding"
)
_OWN: Final = (*_REPLACED, "idle_in_transaction_session_timeout", "application_name")
_denied: WeakKeyDictionary[psycopg.Connection[Any], list[str]] = WeakKeyDictionary()


def settings_in(options: str | None) -> dict[str, str]:
    found = re.findall(r"(?:^|\s)(?:-c\s*|--)([^\s=]+)=((?:\\.|\S)*)", options or "")
    return {name.lower().replace("-", "_"): re.sub(r"\\(.)", r"\1", text) for name, text in found}


def leave_out_denied(of_alias: str | None, db: psycopg.Connection[Any]) -> list[str]:
    """Try each setting on a new connection, and return those that its steps must do without."""
    denied = _denied[db] = []
    for name, value in settings_for_step(of_alias, db).items():
        try:
            db.execute("SELECT set_config(%s, %s, true)", [name, value], prepare=False)
        except psycopg.ProgrammingError, psycopg.DataError:
            denied.append(name)
    return denied


def settings_for_step(of_alias: str | None, db: psycopg.Connection[Any]) -> dict[str, str]:
    skipped = {*settings_in(db.info.options), *_OWN, *_denied.get(db, ())}
    return {
        name: value
        for name, value in settings_in(of_alias).items()
        if name not in skipped and not _AT_LOGIN.fullmatch(name)
    }


def ignored_options(
    service: Any, own: Mapping[str, Any], of_alias: Mapping[str, Any]
) -> Iterator[str]:
    """`own` has the options of the service's connections."""
    for name, value in settings_in(of_alias.get("options")).items():
        if name in _REPLACED:
            limit = getattr(service, _REPLACED[name])
            if _milliseconds(value) != limit:
                yield f"its `{_REPLACED[name]}` of {limit} replaces the alias's `{name}`"
        elif _AT_LOGIN.fullmatch(name) and name not in settings_in(own.get("options")):
            yield f"the alias's `{name}` does not apply to the URL: add it to the URL's `options`"
    for name in ("service", "sslmode", "channel_binding", "require_auth", "target_session_attrs"):
        if name not in own and of_alias.get(name, "any") not in ("any", "prefer", "disable"):
            yield f"the alias's `{name}` does not apply to the URL: add it there"
    if of_alias.get("options") not in (None, own.get("options")):
        with suppress(psycopg.Error), _connect(own) as db:
            for name in leave_out_denied(of_alias["options"], db):
                yield f"the URL's user cannot set the alias's `{name}`: grant that, or remove it"


def _milliseconds(duration: str) -> int | None:
    found = re.fullmatch(r"(\d+) *(ms|s|min|h|d)?", duration)
    return int(found[1]) * _UNITS_MS[found[2] or "ms"] if found else None


def _connect(options: Mapping[str, Any]) -> psycopg.Connection[Any]:
    driver, chosen = connect("service", options)
    watched_link(driver, chosen, lambda: chosen)
    return driver
