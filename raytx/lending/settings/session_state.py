"""Keeps track of the settings and the advisory locks that the app's code leaves in a session.

Asking the server after every step would be slow, and PostgreSQL does not list custom settings such
as `app.tenant` at all. The words in the app's statements and in its schema therefore decide what to
ask for. The answers always come from the server.

A custom setting that an engine's `creator` has made is therefore kept only if a stored function,
policy, default or view reads it. An advisory lock lasts until the decision, since the rows that it
protects are not committed until then, unless a single statement both takes and releases it.
"""

import re
from collections.abc import Mapping
from typing import Final

from ..link import Link
from ..savepoints.own_sql import literal
from ..statements import Effect, calls_in, effects_of, fired_names, text_of, words_in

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
    AND (source ~* 'set_config|current_setting|advisory|constraints|deallocate'
    OR source ~* '(^|;|begin|then|else|loop)\\s*(set|reset|lock)\\s|for\\s+(no|key|update|share)')
UNION SELECT '', pg_get_expr(rule, polrelid)
FROM pg_policy, LATERAL (VALUES (polqual), (polwithcheck)) rules(rule) WHERE rule{_READS_SETTING}
UNION SELECT '', pg_get_expr(adbin, 0) FROM pg_attrdef WHERE adbin{_READS_SETTING}
UNION SELECT '', pg_get_ruledef(oid) FROM pg_rewrite
WHERE oid >= 16384 AND ev_action{_READS_SETTING}"""  # noqa: S608 - only constants
# The functions that lead to some given ones, and the tables whose triggers do.
_LEADING_TO: Final = """
WITH RECURSIVE uses(name, code) AS (
    SELECT proname, CASE prosrc WHEN '' THEN pg_get_functiondef(oid) ELSE prosrc END
    FROM pg_proc WHERE oid >= 16384
    UNION ALL SELECT relname, proname::text FROM pg_trigger
    JOIN pg_class ON pg_class.oid = tgrelid JOIN pg_proc ON pg_proc.oid = tgfoid
), found(name) AS (
    SELECT unnest(ARRAY[{names}]) COLLATE "C"
    UNION SELECT lower(uses.name) FROM uses,
    regexp_split_to_table(lower(code), '[^[:alnum:]_]+') word JOIN found ON found.name = word
) SELECT name FROM found"""
# The role comes last, because it may lack the right to change the other settings.
_SETTINGS: Final = """
SELECT name, current_setting(name) FROM pg_settings
WHERE source = 'session' AND name !~ 'transaction_(isolation|read_only|deferrable)'
UNION ALL SELECT name, current_setting(name, true) FROM unnest(ARRAY[{names}]::text[]) name
WHERE current_setting(name, true) <> ''
UNION ALL SELECT 'role', current_setting('role') WHERE current_setting('role') <> 'none'"""
_MAY_WRITE: Final = """
SELECT 1 FROM pg_proc WHERE lower(proname) = ANY(ARRAY[{names}]::text[]) AND provolatile = 'v'
AND (oid >= 16384 OR proname ~ '^lo_|^lowrite|^pg_notify') LIMIT 1"""
# What a call of a stored function may do to its caller's transaction.
_OF_FUNCTIONS: Final = Effect.LOCKS | Effect.LOCKS_ADVISORY | Effect.SETS
_OWN_SETTINGS: Final = frozenset(
    {"application_name", "lock_timeout", "statement_timeout", "idle_in_transaction_session_timeout"}
    | {"enable_seqscan", "jit"}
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
    """What some SQL may have done to its session.

    Attributes:
        names: those of custom settings.
        fired: the constraints that the latest statement fires, unless it begins by firing all.
    """

    def __init__(self) -> None:
        self.names: frozenset[str] = frozenset()
        self.has_locks = False
        self.deallocates = False
        self.sets_constraints = False
        # The effects of the stored functions that have any.
        self._functions: dict[str, Effect] = {}
        self._fired_by: dict[str, set[str]] = {}
        self.fired: set[str] = set()
        # The functions that take a lock, even through others, and the tables whose triggers do.
        self._locking: set[str] = set()
        # Names that belong to no writing function. All copies of this object share them.
        self._harmless: set[str] = set()

    def effects_of(self, text: str, parameters: object = None) -> Effect:
        """Return what a statement, and the stored functions that it calls, may do."""
        effects = effects_of(text, parameters)
        if self._functions:
            for name in calls_in(text) & self._functions.keys():
                effects |= self._functions[name]
        return effects

    def note(self, statement: object, parameters: object = None) -> Effect:
        sql = text_of(statement)
        # Only the `repr` of a query object shows its values, which may name settings.
        text = (sql if isinstance(statement, str) else f"{sql} {statement!r}").lower()
        self.deallocates |= "deallocate" in text
        if "set" in text:
            self.sets_constraints |= bool(_SET_CONSTRAINTS.search(text))
            if _SETTING.search(text) or not isinstance(statement, str):
                self.names |= set(_CUSTOM_NAME.findall(f"{text} {parameters!r}".lower()))
        effects = self.effects_of(sql, parameters)
        self.has_locks |= Effect.LOCKS_ADVISORY in effects
        self.fired = set()
        if self.sets_constraints and Effect.FIRES_TRIGGERS not in effects:
            called = calls_in(text) & self._fired_by.keys() if self._fired_by else ()
            self.fired = fired_names(sql).union(*(self._fired_by[name] for name in called))
        return effects | Effect.FIRES_TRIGGERS if self.fired else effects

    def note_schema(self, link: Link) -> None:
        """Look at the stored functions, policies, defaults and views."""
        found: dict[str, Effect] = {}
        fired: dict[str, set[str]] = {}
        for name, source in link.rows(_STORED_CODE):
            if (effects := self.note(source) & _OF_FUNCTIONS) and name:
                found[name] = found.get(name, Effect.NONE) | effects
            if name and (names := fired_names(source)):
                fired.setdefault(name, set()).update(names)
        self._functions = found
        self._fired_by = fired

    def note_indirect_locks(self, link: Link) -> None:
        """Follow the locking functions that `note_schema` has found to their callers."""
        names = [name for name, effects in self._functions.items() if Effect.LOCKS in effects]
        if names:
            rows = link.rows(_LEADING_TO.format(names=", ".join(map(literal, names))))
            self._locking = {name for (name,) in rows}

    def may_lock(self, text: str, effects: Effect) -> bool:
        """Whether a statement, or a function or trigger that it runs, takes an explicit lock."""
        names_in = words_in if Effect.WRITES in effects else calls_in
        return Effect.LOCKS in effects or bool(self._locking and self._locking & names_in(text))

    def only_reads(self, link: Link, queries: set[str]) -> bool:
        """Like the function, but misses a writing function that is newer than the connection."""
        names = {name for query in queries for name in calls_in(query)}
        if not names <= self._harmless and only_reads(link, queries):
            self._harmless |= names
        return names <= self._harmless

    def settings_of(self, link: Link) -> Settings:
        """Return the settings that have been changed since the session began."""
        rows = link.rows(_SETTINGS.format(names=", ".join(map(literal, sorted(self.names)))))
        return {row[0]: row[1] for row in rows}


def only_reads(link: Link, queries: set[str]) -> bool:
    """Whether these queries call no function that can write."""
    names = ", ".join(literal(name) for query in queries for name in calls_in(query))
    return not link.rows(_MAY_WRITE.format(names=names))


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
