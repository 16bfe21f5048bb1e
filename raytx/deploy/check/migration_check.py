"""Tries the new state migrations before a deploy, on a scratch copy of each service's state."""

import time
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import AbstractContextManager, closing
from itertools import chain
from typing import Any, Final, NamedTuple

from raytx.actors.runtime.migrations.held_values import HeldValues
from raytx.actors.runtime.migrations.migration_identity import decode_identities, identities_of
from raytx.actors.runtime.migrations.state_migrations import (
    PROGRESS_EVERY,
    StateMigration,
    migrated_copy,
    pending_migrations,
)
from raytx.actors.runtime.stored_state.store import value_crc
from raytx.actors.runtime.stored_state.store_reader import SnapshotState, StoreReader, checked_items
from raytx.application.app import App
from raytx.deploy.check.app_definitions import stored_definitions
from raytx.deploy.check.obstacles import Obstacle
from raytx.deploy.check.unapplied import PendingChanges, pending_changes
from raytx.errors import DefiniteError, ErrorCode, config_error
from raytx.storage.place import Place
from raytx.storage.sqlite.scratch import ScratchStore
from raytx.storage.tables import STATE_MIGRATIONS, StoreSnapshot

PROGRESS_S: Final = 2.0
VIOLATIONS_SHOWN_MAX: Final = 3
# The keys that migrations have connected with those in `retried`, in either direction.
_RELATED: Final = """
WITH RECURSIVE related (key) AS (
    SELECT key FROM retried UNION SELECT other FROM links JOIN related ON one = related.key
) INSERT OR IGNORE INTO retried SELECT key FROM related"""


def applied_migrations(place: Place) -> dict[str, list[str]]:
    """Return the names of the migrations that each store has had, if it has had any."""
    manifest = place.manifest()
    if not manifest:
        return {}
    found = {}
    for name in manifest.services:
        with closing(place.read_service(name)) as store:
            if applied := decode_identities(store.meta.get(STATE_MIGRATIONS)):
                found[name] = [identity.name for identity in applied]
    return found


def migration_obstacles(
    place: Place, app: App, progress: Callable[[str], None]
) -> Iterator[Obstacle]:
    """Yield an obstacle for each service whose migrations do not continue the applied ones.

    A new migration that fails is an obstacle too, and so is an audit that fails on the result. The
    migrations also run on decided and held changes, as they will when the service starts. The check
    changes nothing.

    Raises:
        DefiniteError: E_STORE_REFUSED, E_DATA_DIR.
    """
    return _obstacles(place, app.services, progress, lambda trial: _audit(trial, progress))


def one_way_warnings(place: Place, app: App) -> Iterator[str]:
    """Describe the new migrations after which the deployed code cannot start again."""
    applied = applied_migrations(place)
    record = place.record()
    for service in (
        service for service in app.services if record and service.name in record.services
    ):
        listed = identities_of(getattr(service, "state_migrations", ()))
        new = listed[len(applied.get(service.name, ())) :]
        if names := ", ".join(identity.name for identity in new if not identity.is_compatible):
            yield (
                f"this deploy cannot be taken back: once service {service.name!r} has had the "
                f"migration {names}, the earlier code cannot return. If the deployed code "
                "can use the migrated state, mark the migration @backward_compatible"
            )


class MigrationTrials:
    """Tries the new migrations repeatedly, while the deployment keeps changing the state.

    The first trial migrates every entry. Later ones take only the changed and the held entries, and
    any that could collide with those, so that a handover can afford one while callers wait.
    """

    def __init__(self, place: Place, app: App, progress: Callable[[str], None]) -> None:
        self._place = place
        self._services = app.services
        self._progress = progress
        before = stored_definitions(place)
        self._deployed = before.state_migrations if before else {}
        # For each service with new migrations: the checksums of the entries that have `passed`, and
        # the `links` between the keys that went into a migration and those that came out.
        self._notes: dict[str, ScratchStore] = {}

    def obstacles(self) -> list[Obstacle]:
        """Like `migration_obstacles`, but without the audits."""
        found = list(_obstacles(self._place, self._services, self._progress, self._try))
        if not found:
            self._services = [
                service for service in self._services if self._may_fail_later(service)
            ]
        return found

    def close(self) -> None:
        for notes in self._notes.values():
            notes.close()

    def _may_fail_later(self, service: Any) -> bool:
        """Whether a service has new migrations, or lacks one that the deployed code may yet run."""
        deployed = self._deployed.get(service.name, ())
        return service.name in self._notes or len(deployed) > len(service.state_migrations)

    def _try(self, trial: _Trial) -> None:
        if (notes := self._notes.get(trial.service.name)) is None:
            self._notes[trial.service.name] = _try_all(trial)
            return
        notes.rows("DELETE FROM retried")
        notes.write(
            "INSERT OR IGNORE INTO retried SELECT ?1 "
            "WHERE NOT EXISTS (SELECT 1 FROM passed WHERE key = ?1 AND crc = ?2)",
            trial.checksums(),
        )
        notes.write("INSERT OR IGNORE INTO retried VALUES (?)", zip(trial.held_keys()))
        # Only migrating a new entry shows with which other entries it could collide.
        for _ in range(2):
            notes.rows(_RELATED)
            keys = [key for (key,) in notes.stream("SELECT key FROM retried")]
            items = trial.items_of(keys)
            with trial.migrated(items) as new:
                _note_links(notes, new)
        passed = ((key, value_crc(key, value)) for key, value in items)
        notes.write("INSERT OR REPLACE INTO passed VALUES (?, ?)", passed)


class _Trial(NamedTuple):
    """A service's new migrations, and the state on which they would run now."""

    service: Any
    pending: Sequence[StateMigration]
    store: StoreSnapshot
    changes: PendingChanges
    key_length_max: int
    report: Callable[[str], None]

    def migrated(self, items: Iterable[tuple[str, bytes]]) -> AbstractContextManager[ScratchStore]:
        name = self.service.name
        held = HeldValues(self.changes.holds)
        return migrated_copy(name, self.pending, items, self.key_length_max, self.report, held=held)

    def items(self) -> Iterator[tuple[str, bytes]]:
        return self._with_writes(checked_items(self.store))

    def items_of(self, keys: Sequence[str]) -> list[tuple[str, bytes]]:
        """Return these entries, and those that the store has yet to write."""
        query = f"SELECT key, value FROM {self.store.prefix}state WHERE key IN"  # noqa: S608 - constants
        return list(self._with_writes(self.store.rows_in(query, keys)))

    def checksums(self) -> Iterator[tuple[str, int]]:
        writes = self.changes.writes
        stored = self.store.stream(f"SELECT key, crc FROM {self.store.prefix}state ORDER BY key")  # noqa: S608 - constants
        for count, row in enumerate(stored):
            if count % PROGRESS_EVERY == 0:
                self.report(f"{count:,} keys are compared")
            if row[0] not in writes:
                yield row
        yield from ((key, value_crc(key, value)) for key, value in self._with_writes(()))

    def held_keys(self) -> set[str]:
        steps = (step for hold in self.changes.holds for step in hold.earlier)
        return {key for step in steps for key in (*step.writes, *step.deltas)}

    def _with_writes(self, stored: Iterable[tuple[str, bytes]]) -> Iterator[tuple[str, bytes]]:
        writes = self.changes.writes
        return chain(
            (item for item in stored if item[0] not in writes),
            ((key, value) for key, value in writes.items() if value is not None),
        )


def _obstacles(
    place: Place,
    services: Iterable[Any],
    progress: Callable[[str], None],
    check: Callable[[_Trial], None],
) -> Iterator[Obstacle]:
    manifest = place.manifest()
    for service in (
        service for service in services if manifest and service.name in manifest.services
    ):
        try:
            # The log is opened first, so that the store has the lock rows that the log refers to.
            with (
                closing(place.read_log_of_any_release()) as log,
                closing(place.read_service(service.name)) as store,
            ):
                stored = store.meta.get(STATE_MIGRATIONS)
                if pending := pending_migrations(service, stored):
                    changes = pending_changes(service.name, store, log)
                    report = _occasionally(progress, f"trying the migrations of {service.name}")
                    check(_Trial(service, pending, store, changes, place.key_length_max, report))
        except DefiniteError as error:
            if error.code != ErrorCode.CONFIG:
                raise
            yield Obstacle(error.message)


def _occasionally(progress: Callable[[str], None], topic: str) -> Callable[[str], None]:
    due_s = 0.0

    def report(text: str) -> None:
        nonlocal due_s
        if (now_s := time.monotonic()) >= due_s:
            due_s = now_s + PROGRESS_S
            progress(f"{topic}: {text}")

    return report


def _audit(trial: _Trial, progress: Callable[[str], None]) -> None:
    service = trial.service
    changes = trial.changes
    if not (changes.writes or changes.holds or SnapshotState(trial.store)):
        return
    with trial.migrated(trial.items()) as new:
        progress(f"auditing the migrated copy of {service.name}")
        reader = StoreReader(trial.store, service.audit)
        violations = reader.own_audit(SnapshotState(new), changes.rows).violations
    if violations:
        raise config_error(
            f"service {service.name!r}: its audit fails on the migrated state: "
            f"{'; '.join(violations[:VIOLATIONS_SHOWN_MAX])}. Nothing was changed"
        )


def _try_all(trial: _Trial) -> ScratchStore:
    """Migrate every entry, and return the notes for later trials."""
    with trial.migrated(trial.items()) as new:
        notes = ScratchStore()
        notes.rows("CREATE TABLE passed (key TEXT PRIMARY KEY, crc INTEGER) WITHOUT ROWID")
        notes.rows("CREATE TABLE retried (key TEXT PRIMARY KEY) WITHOUT ROWID")
        notes.rows(
            "CREATE TABLE links (one TEXT, other TEXT, PRIMARY KEY (one, other)) WITHOUT ROWID"
        )
        _note_links(notes, new)
    notes.write("INSERT INTO passed VALUES (?, ?)", trial.checksums())
    return notes


def _note_links(notes: ScratchStore, migrated: ScratchStore) -> None:
    both_ways = "SELECT key, source FROM moves UNION SELECT source, key FROM moves"
    notes.write("INSERT OR IGNORE INTO links VALUES (?, ?)", migrated.stream(both_ways))
