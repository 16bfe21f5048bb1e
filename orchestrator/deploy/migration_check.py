"""Tries the new state migrations before a deploy, on a scratch copy of each service's state."""

import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import closing
from itertools import chain
from typing import Any, Final

from raytx.actors.runtime.held_values import HeldValues
from raytx.actors.runtime.migration_identity import decode_identities
from raytx.actors.runtime.state_migrations import StateMigration, migrated_copy, pending_migrations
from raytx.actors.runtime.store_reader import SnapshotState, StoreReader, checked_items
from raytx.orchestrator.deploy.obstacles import Obstacle
from raytx.orchestrator.deploy.unapplied import PendingChanges, pending_changes
from raytx.orchestrator.errors import DefiniteError, ErrorCode, config_error
from raytx.orchestrator.runtime.app import App
from raytx.orchestrator.storage.place import Place
from raytx.orchestrator.storage.tables import STATE_MIGRATIONS, StoreSnapshot

PROGRESS_S: Final = 2.0
VIOLATIONS_SHOWN_MAX: Final = 3


def applied_migrations(place: Place) -> dict[str, list[str]]:
    """Return the labels of the migrations that each store has had, if it has had any."""
    manifest, found = place.manifest(), {}
    for name in manifest.services if manifest else ():
        with closing(place.read_service(name)) as store:
            if applied := decode_identities(store.meta.get(STATE_MIGRATIONS)):
                found[name] = [one.label for one in applied]
    return found


def migration_obstacles(
    place: Place, app: App, progress: Callable[[str], None], *, tries: bool = True
) -> Iterator[Obstacle]:
    """Yield an obstacle for each service whose migrations do not continue the applied ones.

    With `tries`, a new migration that fails is an obstacle too, and so is an audit that fails on
    the result. The migrations also run on decided and held changes, as they will when the service
    starts. The check changes nothing.

    Raises:
        DefiniteError: E_STORE_REFUSED, E_DATA_DIR.
    """
    manifest = place.manifest()
    for service in (one for one in app.services if manifest and one.name in manifest.services):
        try:
            # The log is opened first, so that the store has the lock rows that the log refers to.
            with (
                closing(place.read_log_of_any_release()) as log,
                closing(place.read_service(service.name)) as store,
            ):
                stored = store.meta.get(STATE_MIGRATIONS)
                if (pending := pending_migrations(service, stored, is_deploy=True)) and tries:
                    changes = pending_changes(service.name, store, log)
                    _try(service, pending, store, changes, place.key_length_max, progress=progress)
        except DefiniteError as error:
            if error.code != ErrorCode.CONFIG:
                raise
            yield Obstacle(error.message)


def _try(
    service: Any,
    pending: Sequence[StateMigration],
    store: StoreSnapshot,
    changes: PendingChanges,
    key_length_max: int,
    *,
    progress: Callable[[str], None],
) -> None:
    if not (changes.writes or changes.holds or SnapshotState(store)):
        return
    due_s = 0.0

    def report(text: str) -> None:
        nonlocal due_s
        if (now_s := time.monotonic()) >= due_s:
            due_s = now_s + PROGRESS_S
            progress(f"trying the migrations of {service.name}: {text}")

    items = chain(
        (item for item in checked_items(store) if item[0] not in changes.writes),
        ((key, value) for key, value in changes.writes.items() if value is not None),
    )
    held = HeldValues(changes.holds)
    with migrated_copy(service.name, pending, items, key_length_max, report, held=held) as new:
        progress(f"auditing the migrated copy of {service.name}")
        reader = StoreReader(store, service.audit)
        violations = reader.own_audit(SnapshotState(new), changes.rows).violations
    if violations:
        raise config_error(
            f"service {service.name!r}: its audit fails on the migrated state: "
            f"{'; '.join(violations[:VIOLATIONS_SHOWN_MAX])}. Nothing was changed"
        )
