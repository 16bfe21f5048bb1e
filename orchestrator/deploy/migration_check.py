"""Tries the new state migrations before a deploy, on a scratch copy of each service's state."""

import time
from collections.abc import Callable, Mapping
from contextlib import closing
from typing import Any, Final

from raytx.actors.runtime.migration_identity import decode_identities
from raytx.actors.runtime.state_migrations import migrated_copy, pending_migrations
from raytx.actors.runtime.store_reader import SnapshotState, StoreReader, checked_items
from raytx.orchestrator.errors import DefiniteError, config_error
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


def check_migrations(place: Place, app: App, progress: Callable[[str], None]) -> None:
    """Refuse an app whose migrations fail, or whose audit fails on their result.

    The check changes nothing. It does not see the buffered writes of open locking steps, so a
    migration can still fail on those when the service starts.

    Raises:
        DefiniteError: E_CONFIG, naming the service, the migration and the key; E_STORE_REFUSED;
            E_DATA_DIR.
    """
    manifest = place.manifest()
    for service in app.services:
        if manifest is not None and service.name in manifest.services:
            with closing(place.read_service(service.name)) as store:
                _check_service(service, store, place.key_length_max, progress)


def explain_failed_reload(place: Place, before: Mapping[str, list[str]], why: str) -> None:
    """Raise E_CONFIG if a failed reload has migrated state, so that the old code cannot run."""
    try:
        now = applied_migrations(place)
    except DefiniteError:
        return
    if migrated := [name for name in now if len(now[name]) > len(before.get(name, ()))]:
        raise config_error(
            f"the new code failed to start after it had migrated the state of "
            f"{', '.join(migrated)}. The old code cannot use that state, so the deployment is not "
            f"serving. Nothing is lost: fix the new code, keep its migrations, and run `raytx "
            f"down` and `raytx up`. The failure: {why}"
        )


def _check_service(
    service: Any, store: StoreSnapshot, key_length_max: int, progress: Callable[[str], None]
) -> None:
    pending = pending_migrations(service, store.meta.get(STATE_MIGRATIONS), is_deploy=True)
    if not pending or not SnapshotState(store):
        return
    due_s = 0.0

    def report(text: str) -> None:
        nonlocal due_s
        if (now_s := time.monotonic()) >= due_s:
            due_s = now_s + PROGRESS_S
            progress(f"trying the migrations of {service.name}: {text}")

    with migrated_copy(service.name, pending, checked_items(store), key_length_max, report) as new:
        progress(f"auditing the migrated copy of {service.name}")
        violations = StoreReader(store, service.audit).own_audit(SnapshotState(new)).violations
    if violations:
        raise config_error(
            f"service {service.name!r}: its audit fails on the migrated state: "
            f"{'; '.join(violations[:VIOLATIONS_SHOWN_MAX])}. Nothing was changed"
        )
