"""Keeps track of the settings and the advisory locks that the app's code leaves in a session.

Asking the server after every step would be slow, and PostgreSQL does not list custom settings such
as `app.tenant` at all. The words in the app's statements and in its schema therefore decide what to
ask for. The answers always come from the server.
"""

import re
from collections.abc import Mapping
from typing import Final

from raytx.actors.runtime.databases.connection import literal
from raytx.orchestrator.storage.postgres.link import Link

Settings = Mapping[str, str]
# None stands for a setting's default.
Changes = Mapping[str, str | None]

_CUSTOM_NAME: Final = re.compile(
    r"""(?:\bset\s+(?:local\s+|session\s+)?"?|')([a-z_]\w*(?:\.[a-z_]\w*)+)"""
)
_SET_CONSTRAINTS: Final = re.compile(r"set\s+constraints")
_SETTING: Final = re.compile(r"set_config|current_setting|set\s+(local\s|session\s|\"?\w+\.)")
# These are the two forms of `current_setting` in a parsed expression.
_READS_SETTING: Final = "::text ~ ':funcid (2077|3294) '"
_STORED_CODE: Final = f"""SELECT lower(proname), source FROM pg_proc,
    LATERAL (SELECT CASE prosrc WHEN '' THEN pg_get_functiondef(oid) ELSE prosrc END) body(source)
WHERE oid >= 16384 AND proname <> 'raytx_marks'
    AND source ~* 'set_config|current_setting|advisory|constraints'
UNION SELECT '', pg_get_expr(rule, polrelid)
FROM pg_policy, LATERAL (VALUES (polqual), (polwithcheck)) rules(rule) WHERE rule{_READS_SETTING}
UNION SELECT '', pg_get_expr(adbin, 0) FROM pg_attrdef WHERE adbin{_READS_SETTING}
UNION SELECT '', pg_get_ruledef(oid) FROM pg_rewrite
WHERE oid >= 16384 AND ev_action{_READS_SETTING}"""  # noqa: S608 - only constants
# The role comes last, because it may lack the right to change the other settings.
_SETTINGS: Final = """
SELECT name, current_setting(name) FROM pg_settings
WHERE source = 'session' AND name !~ 'transaction_(isolation|read_only|deferrable)'
UNION ALL SELECT name, current_setting(name, true) FROM unnest(ARRAY[{names}]::text[]) name
WHERE current_setting(name, true) <> ''
UNION ALL SELECT 'role', current_setting('role') WHERE current_setting('role') <> 'none'"""
_OWN_SETTINGS: Final = frozenset(
    {"application_name", "lock_timeout", "statement_timeout", "idle_in_transaction_session_timeout"}
)
_LOCK_AGAIN: Final = """
SELECT CASE WHEN objsubid = 1 AND mode = 'ShareLock' THEN {lock}_shared(key)
    WHEN objsubid = 1 THEN {lock}(key)
    WHEN mode = 'ShareLock' THEN {lock}_shared(classid::int, objid::int)
    ELSE {lock}(classid::int, objid::int) END
FROM pg_locks, LATERAL (SELECT classid::bigint << 32 | objid::bigint) whole(key)
WHERE locktype = 'advisory' AND pid = pg_backend_pid()"""
# A prepared transaction takes only transaction-level locks with it.
LOCKS_INTO_TRANSACTION: Final = _LOCK_AGAIN.format(lock="pg_try_advisory_xact_lock")
# The first copy of a lock outlasts the app's unlock, and the second outlasts its rollback.
KEEP_LOCKS: Final = f"{LOCKS_INTO_TRANSACTION}; {_LOCK_AGAIN.format(lock='pg_try_advisory_lock')}"


class Mentions:
    """What some SQL may have done to its session. `names` are those of custom settings."""

    def __init__(self) -> None:
        self.names: frozenset[str] = frozenset()
        self.has_locks = self.sets_constraints = False
        # PostgreSQL's own functions for advisory locks, and the stored functions that call them.
        self._lockers = re.compile("_advisory_")

    def note(self, statement: object, parameters: object = None) -> bool:
        """Look at a statement, and return whether it may take an advisory lock."""
        text = (statement if isinstance(statement, str) else repr(statement)).lower()
        if "set" in text:
            self.sets_constraints |= bool(_SET_CONSTRAINTS.search(text))
            if _SETTING.search(text) or not isinstance(statement, str):
                self.names |= set(_CUSTOM_NAME.findall(f"{text} {parameters!r}".lower()))
        locks = bool(self._lockers.search(text))
        self.has_locks |= locks
        return locks

    def note_schema(self, link: Link) -> None:
        """Look at the stored functions, policies, defaults and views."""
        names = {name for name, source in link.rows(_STORED_CODE) if self.note(source) and name}
        calls = (rf'\b{re.escape(name)}"?\s*\(' for name in names)
        self._lockers = re.compile("|".join([self._lockers.pattern, *calls]))

    def settings_of(self, link: Link) -> Settings:
        """Return the settings that have been changed since the session began."""
        rows = link.rows(_SETTINGS.format(names=", ".join(map(literal, sorted(self.names)))))
        return {row[0]: row[1] for row in rows}


def without_own(settings: Settings) -> Settings:
    """Leave out the settings that raytx makes for every step."""
    return {name: value for name, value in settings.items() if name not in _OWN_SETTINGS}


def difference(old: Changes, new: Changes) -> dict[str, str | None]:
    return {name: new.get(name) for name in (*old, *new) if old.get(name) != new.get(name)}


def assignments(changes: Changes) -> list[tuple[str, str | None]]:
    """Put changes in order. An assumed role may lack the right to change the other settings."""
    others = [(name, value) for name, value in changes.items() if name != "role"]
    return [("role", None), *others, ("role", changes["role"])] if "role" in changes else others


def statement_for(changes: Changes, *, is_local: bool) -> str:
    calls = (
        f"pg_catalog.set_config({literal(name)}, {'NULL' if value is None else literal(value)}, "
        f"{is_local})"
        for name, value in assignments(changes)
    )
    return f"SELECT {', '.join(calls)}" if changes else ""
