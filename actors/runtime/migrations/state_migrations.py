"""Runs a service's `state_migrations` on a scratch copy of its state.

A migration never changes the store entry by entry, because a renamed entry could land on a key that
has not been migrated yet. The result is built in a scratch store instead. The service then replaces
its state with that result in one write transaction, which also records the migrations. A process
that is killed at any point therefore leaves either the old state or the new one.
"""

import inspect
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import closing, contextmanager, suppress
from functools import partial
from typing import Any, Final

from raytx.actors.runtime.handler_state.state import OperationState, RoundState, decode_value
from raytx.actors.runtime.handlers.binding import definition_error
from raytx.actors.runtime.migrations.held_values import HeldKeyError, HeldValues
from raytx.actors.runtime.migrations.migration_identity import (
    COMPATIBLE,
    decode_identities,
    identities_of,
    name_of,
)
from raytx.actors.runtime.steps.locks import Writes
from raytx.actors.runtime.stored_state.store import value_crc
from raytx.app_code import user_code
from raytx.app_code.user_code import ContextMaker
from raytx.errors import DefiniteError, ErrorCode, config_error
from raytx.limits import clipped
from raytx.storage.sqlite.scratch import ScratchStore
from raytx.storage.tables import Columns
from raytx.values.annotations import signature_of
from raytx.values.redaction import redact

StateMigration = Callable[[str, Any], Mapping[str, Any]]
# A callback that receives a description of the work so far.
Progress = Callable[[str], None]

PROGRESS_EVERY: Final = 1_000
KEY_SHOWN_CHARS_MAX: Final = 200
_RULE: Final = "keep the order and the names, and append new migrations at the end"
_DUPLICATE: Final = (
    "SELECT key, min(source), max(source) FROM draft GROUP BY key HAVING count(*) > 1 LIMIT 1"
)


def backward_compatible[MigrationT: StateMigration](migration: MigrationT) -> MigrationT:
    """Declare that the code from before a state migration can use the migrated state.

    You can then go back to the older code. The migration is not undone and never runs again, so
    when you redeploy the newer code, it must accept the values that the older code has written
    meanwhile.

    Args:
        migration: a function in a service's `state_migrations`.

    Raises:
        DefiniteError: E_SERVICE_DEFINITION if `migration` is not such a function.
    """
    if _takes_key_and_value(migration):
        with suppress(AttributeError):
            setattr(migration, COMPATIBLE, True)
            return migration
    raise DefiniteError(
        ErrorCode.SERVICE_DEFINITION,
        f"backward_compatible: {name_of(migration)} must be a plain `def migrate(key, value)`",
    )


def check_migrations(service: Any) -> None:
    """Raise E_SERVICE_DEFINITION unless `state_migrations` is a list of suitable functions."""
    cls = type(service)
    migrations = service.state_migrations
    form = "`def migrate(key, value)`, which returns the entries that replace the given one"
    if not isinstance(migrations, list | tuple):
        raise definition_error(cls, "state_migrations", f"must be a list of functions like {form}")
    if migrations and service.raytx_kind.uses_sql:
        kind = service.raytx_kind.value
        problem = f"cannot change a {kind}'s tables: use your own tool, such as Alembic"
        raise definition_error(cls, "state_migrations", problem)
    for number, migration in enumerate(migrations):
        if not _takes_key_and_value(migration):
            raise definition_error(cls, f"state_migrations[{number}]", f"must be a plain {form}")


def pending_migrations(service: Any, stored: str | None) -> Sequence[StateMigration]:
    """Return the migrations that a store has not had, given its meta value `STATE_MIGRATIONS`.

    Raises:
        DefiniteError: E_CONFIG if the code lacks a migration, has another in its place, or has a
            new one without a name of its own. A renamed function cannot be told from a new one,
            which would never run.
    """
    migrations: Sequence[StateMigration] = service.state_migrations
    applied = decode_identities(stored)
    listed = identities_of(migrations)
    if lacking := [
        migration for migration in applied[len(listed) :] if not migration.is_compatible
    ]:
        raise config_error(
            f"service {service.name!r}: its state has had the migration {lacking[0].name}, which "
            f"this code lacks ({len(listed)} of {len(applied)}): deploy code that has it. To undo "
            "a migration, append another that reverses it. If this code can use the migrated "
            "state, first deploy the migration with @backward_compatible"
        )
    names = [identity.name for identity in listed]
    for position, name in enumerate(names):
        where = f"state_migrations[{position}]"
        if position < len(applied) and name not in (applied[position].name, f"applied_{position}"):
            raise config_error(
                f"service {service.name!r}: its state has had {applied[position].name} as {where}, "
                f"but this code has {name} there, which would never run: {_RULE}"
            )
        if position >= len(applied) and (name in names[:position] or not name.isidentifier()):
            raise config_error(
                f"service {service.name!r}: the new migration {where} needs a name of its own, "
                f"because raytx remembers migrations by name, but it is called {name}: write it "
                f"as a function with `def`, {_RULE}. If another deployment has already applied "
                f"it, call it applied_{position}"
            )
    return migrations[len(applied) :]


@contextmanager
def migrated_copy(
    service: str,
    migrations: Sequence[StateMigration],
    items: Iterable[tuple[str, bytes]],
    key_length_max: int,
    progress: Progress,
    *,
    held: HeldValues | None = None,
) -> Iterator[ScratchStore]:
    """Migrate encoded entries, and yield a scratch store that has the result.

    The values in `held` are migrated in place. The store's table `moves` lists each `key` that a
    migration has returned for a different key, its `source`.

    Raises:
        DefiniteError: E_CONFIG, naming the migration and the key; E_DATA_DIR.
    """
    with closing(ScratchStore()) as scratch:
        scratch.rows("CREATE TABLE moves (key TEXT, source TEXT)")
        for migration in migrations:
            run = _Pass(service, migration, key_length_max, held or HeldValues())
            # Appending and then sorting once is much faster than inserting keys in random order.
            scratch.rows("CREATE TABLE draft (key TEXT, value BLOB, crc INTEGER, source TEXT)")
            scratch.write("INSERT INTO draft VALUES (?, ?, ?, ?)", run.rows(items, progress))
            scratch.rows("DELETE FROM state")
            scratch.rows(
                "INSERT OR IGNORE INTO state SELECT key, value, crc FROM draft ORDER BY key"
            )
            if scratch.value("SELECT count(*) FROM state") != run.written:
                raise run.duplicate(*scratch.rows(_DUPLICATE)[0])
            scratch.rows("INSERT INTO moves SELECT key, source FROM draft WHERE key != source")
            scratch.rows("DROP TABLE draft")
            items = scratch.stream("SELECT key, value FROM state ORDER BY key")
        yield scratch


class _Pass:
    """One migration's pass over all entries. `written` counts the entries that it has returned."""

    def __init__(
        self, service: str, migration: StateMigration, key_length_max: int, held: HeldValues
    ) -> None:
        self._service = service
        self._migration = migration
        self._key_length_max = key_length_max
        self._name = name_of(migration)
        self._held = held
        self.written = 0

    def rows(self, items: Iterable[tuple[str, bytes]], progress: Progress) -> Iterator[Columns]:
        try:
            yield from self._rows(items, progress)
        except HeldKeyError as error:
            raise self._refusal(str(error)) from None

    def _rows(self, items: Iterable[tuple[str, bytes]], progress: Progress) -> Iterator[Columns]:
        migrate = partial(self._migrate, user_code.context_maker())
        held = self._held
        for count, (source, stored) in enumerate(items):
            if count % PROGRESS_EVERY == 0:
                progress(f"{self._name} has read {count:,} keys")
            entries = migrate(source, stored)
            if held.rows:
                held.check(source, stored, entries)
            self.written += len(entries)
            for key, value in entries.items():
                assert value is not None
                yield key, value, value_crc(key, value), source
        held.migrate(migrate)

    def duplicate(self, key: str, first: str, second: str) -> DefiniteError:
        return self._refusal(
            f"returned two entries for the key {_shown(key)}, one from {_shown(first)} and one "
            f"from {_shown(second)}{user_code.location_of(self._migration)}"
        )

    def _migrate(self, new_context: ContextMaker, key: str, stored: bytes) -> Writes:
        return self._encoded(key, self._call(new_context().run, key, stored))

    def _call(self, run: Callable[..., Any], key: str, stored: bytes) -> Any:
        try:
            return run(self._migration, key, decode_value(stored))
        except BaseException as error:
            if not user_code.is_app_error(error):
                raise
            problem = f"failed on the key {_shown(key)}: {user_code.describe_failure(error)}"
        raise self._refusal(problem)

    def _encoded(self, source: str, entries: object) -> dict[str, bytes | None]:
        # Writing through a handler's state applies the same rules to keys and values.
        written = RoundState(lambda _: None, tuple, self._key_length_max)
        state = OperationState(written)
        if isinstance(entries, Mapping):
            try:
                for key, value in entries.items():
                    state[key] = value
            except (TypeError, ValueError) as error:
                problem = f"an entry that cannot be stored: {redact(str(error))}"
            else:
                state.merge()
                return written.writes
        else:
            problem = (
                f"{type(entries).__name__} instead of a dict: return {{key: value}} to keep an "
                "entry, or {} to delete it"
            )
        where = user_code.location_of(self._migration)
        raise self._refusal(f"returned, for the key {_shown(source)}, {problem}{where}")

    def _refusal(self, problem: str) -> DefiniteError:
        return config_error(
            f"service {self._service!r}: the migration {self._name} {problem}. The service's state "
            "is unchanged"
        )


def _takes_key_and_value(function: Any) -> bool:
    if inspect.iscoroutinefunction(function) or inspect.isgeneratorfunction(function):
        return False
    try:
        signature_of(function).bind("", None)
    except TypeError, ValueError:
        return False
    return True


def _shown(key: str) -> str:
    return repr(clipped(redact(key), KEY_SHOWN_CHARS_MAX))
