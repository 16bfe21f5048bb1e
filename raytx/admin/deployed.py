"""Opens the log and the app of a deployment, whether or not it is running."""

import sys
from collections.abc import Iterator
from contextlib import closing, contextmanager
from pathlib import Path

from raytx.application.app import App, load_app
from raytx.deploy.code_copy import add_deployed_code, prefer_deployed_code
from raytx.deploy.connection.app_outline import AppOutline
from raytx.errors import DefiniteError, ErrorCode, IndefiniteError
from raytx.orchestrator.transaction_log.names import Names, names_of
from raytx.orchestrator.transaction_log.reader import LogReader
from raytx.storage.engines import place_at
from raytx.storage.place import Place
from raytx.storage.tables import StoreError


class UnreadableStoreError(IndefiniteError, StoreError):
    """A database failed while it was read, which says nothing about any transaction."""


@contextmanager
def open_log(place: Place, now_ms: int = 0) -> Iterator[LogReader]:
    """Read the log at one moment. A database that fails meanwhile raises E_UNREACHABLE."""
    with reading_stores(), closing(LogReader(place.read_log(), now_ms)) as log:
        yield log


@contextmanager
def reading_stores() -> Iterator[None]:
    """Report the failure of a database in the block as E_UNREACHABLE."""
    try:
        yield
    except UnreadableStoreError:
        raise
    except StoreError as error:
        message = f"the database cannot be read: {error}"
        raise UnreadableStoreError(ErrorCode.UNREACHABLE, message) from error


def existing(data: Path) -> Place:
    """Return the data location, or raise E_DATA_DIR if no deployment has ever run there."""
    place = place_at(data)
    if not place.exists():
        raise DefiniteError(
            ErrorCode.DATA_DIR,
            f"{place.data}: no deployment has ever run there; specify the data directory with "
            "--data",
        )
    return place


def deployed_versions(place: Place) -> dict[str, list[int]]:
    """Return each flow's deployed versions, which may differ from those in the app's files."""
    record = place.record()
    if not record or not record.definitions:
        return {}
    found = dict[str, list[int]]()
    for key in record.definitions.sagas:
        name, _, version = key.rpartition(" ")
        found.setdefault(name, []).append(int(version))
    return {name: sorted(found[name]) for name in sorted(found)}


def import_app(place: Place, path: str) -> App:
    """Import the app from the deployed copy, or another app from its files; or raise E_CONFIG."""
    prefer_deployed_code(place, path)
    record = place.record()
    if record is not None:
        sys.path.extend(entry for entry in record.app_path if entry not in sys.path)
    add_deployed_code(place, path)
    return load_app(path)


def app_or_outline(place: Place, path: str) -> App:
    """Like `import_app`, but return an outline of an app that has no import path."""
    record = None if path else place.record()
    return import_app(place, path) if record is None else AppOutline(record)


def deployed_names(place: Place) -> Names:
    """The names of the app that runs on a data directory, or ran there last."""
    if (app := deployed_app(place)) is not None:
        return names_of(app)
    record = place.record()
    return Names(None, None if record is None else record.services)


def deployed_app(place: Place) -> App | None:
    """The app that runs on a data directory, or ran there last; None if it cannot be imported."""
    record = place.record()
    if record is None:
        return None
    try:
        return import_app(place, record.app)
    except Exception:  # noqa: BLE001 - a broken app must not hide its transactions
        return None
