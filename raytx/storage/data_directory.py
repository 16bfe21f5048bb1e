"""The data location for SQLite: a directory with a database for the log and for each service."""

from collections.abc import Callable, Iterable, Iterator, Mapping
from contextlib import ExitStack, closing, contextmanager
from functools import partial
from pathlib import Path
from typing import Any

import msgspec

from raytx.errors import not_created_error
from raytx.storage.migrations.formats import StoreSchemas, schemas_of, stored_schemas
from raytx.storage.owner_lock import is_locked
from raytx.storage.place import DIRECTORY_SCHEMA, Manifest, Place, directory_errors, write_durably
from raytx.storage.sqlite.database import lock_path, refused
from raytx.storage.sqlite.file_system import check_directory
from raytx.storage.sqlite.migrations import FIRST_SCHEMA
from raytx.storage.sqlite.readers import SqliteLogSnapshot, SqliteServiceSnapshot
from raytx.storage.sqlite.schema import create_log, create_store
from raytx.storage.sqlite.snapshots import take_snapshots
from raytx.storage.sqlite.tables import SqliteLogTables, SqliteServiceTables
from raytx.storage.tables import LOG_KIND, StoreSnapshot, service_kind, service_of


class DataDirectory(Place):
    """The databases of a data directory, and their manifest `created.json`."""

    def __init__(self, path: Path | str) -> None:
        super().__init__(path)
        self.log_path = self.path / "log" / "log.sqlite"
        self._manifest_path = self.path / "created.json"

    def service_path(self, name: str) -> Path:
        return self.path / "services" / f"{name}.sqlite"

    def exists(self) -> bool:
        return self.log_path.parent.is_dir()

    def manifest(self) -> Manifest | None:
        return self._read(self._manifest_path, Manifest)

    def write_manifest(self, manifest: Manifest) -> None:
        """Replace `created.json` atomically and durably (0600)."""
        write_durably(self._manifest_path, manifest)

    def has_service(self, name: str) -> bool:
        return super().has_service(name) or self.service_path(name).exists()

    def create_stores(
        self, services: Iterable[str], progress: Callable[[str], None] = lambda _: None
    ) -> Manifest:
        return self._create_stores(services, progress, stored_schemas(self))

    def open_log(self, run: str) -> SqliteLogTables:
        manifest = self.manifest()
        return SqliteLogTables(self.log_path, run, expected_uuid=manifest.log if manifest else "")

    def open_service(self, name: str, run: str) -> SqliteServiceTables:
        manifest = self.manifest()
        expected = manifest.services.get(name, "") if manifest else ""
        return SqliteServiceTables(self.service_path(name), name, run, expected_uuid=expected)

    def read_log(self) -> SqliteLogSnapshot:
        if not (self._manifest_path.exists() or self.log_path.exists()):
            raise not_created_error(str(self.path))
        return SqliteLogSnapshot(self.log_path)

    def read_log_of_any_release(self) -> SqliteLogSnapshot:
        return SqliteLogSnapshot(self.log_path, oldest=FIRST_SCHEMA)

    def read_service(self, name: str) -> SqliteServiceSnapshot:
        return SqliteServiceSnapshot(self.service_path(name))

    @contextmanager
    def read_all(self) -> Iterator[Mapping[str, StoreSnapshot]]:
        manifest = self.manifest()
        with ExitStack() as stack:
            found: dict[str, StoreSnapshot] = {
                LOG_KIND: stack.enter_context(closing(self.read_log()))
            }
            services = manifest.services if manifest else ()
            for name in services:
                found[service_kind(name)] = stack.enter_context(closing(self.read_service(name)))
            yield found

    @contextmanager
    def read_at_one_moment(self) -> Iterator[Mapping[str, StoreSnapshot]]:
        manifest = self.manifest()
        names = list(manifest.services) if manifest else []
        log, *services = aligned = take_snapshots([self.log_path, *map(self.service_path, names)])
        with ExitStack() as stack:
            for snapshot in aligned:
                stack.callback(snapshot.close)
            found: dict[str, StoreSnapshot] = {
                LOG_KIND: SqliteLogSnapshot(log.path, opened=log.connection)
            }
            for name, snapshot in zip(names, services, strict=True):
                found[service_kind(name)] = SqliteServiceSnapshot(
                    snapshot.path, opened=snapshot.connection
                )
            yield found

    def load(
        self, snapshots: Mapping[str, StoreSnapshot], progress: Callable[[str], None]
    ) -> Manifest:
        schemas = schemas_of(snapshots[LOG_KIND])
        services = filter(None, map(service_of, snapshots))
        manifest = self._create_stores(services, lambda _: None, schemas)
        for kind, snapshot in snapshots.items():
            progress(kind)
            tables = (
                SqliteServiceTables(self.service_path(name), name, "", schema=schemas.service)
                if (name := service_of(kind))
                else SqliteLogTables(self.log_path, "", schema=schemas.log)
            )
            with closing(tables):
                tables.load(kind, snapshot)
        return manifest

    def read_note(self, name: str) -> Any:
        path = self.path / name
        return msgspec.json.decode(path.read_bytes()) if path.exists() else None

    def write_note(self, name: str, value: object) -> None:
        write_durably(self.path / name, value)

    def has_open_log(self) -> bool:
        return is_locked(lock_path(self.log_path))

    def check_location(self) -> list[str]:
        return check_directory(self.path, is_new=not self._manifest_path.exists())

    def without_reserve(self, services: Iterable[str]) -> list[str]:
        return [
            str(path.relative_to(self.path))
            for path in (self.log_path, *map(self.service_path, services))
            if path.exists() and not path.with_name(f"{path.name}.ballast").exists()
        ]

    def _create_stores(
        self, services: Iterable[str], progress: Callable[[str], None], schemas: StoreSchemas
    ) -> Manifest:
        known = self.manifest()
        new_log = partial(create_log, schema=schemas.log)
        log = self._create("log", self.log_path, known.log if known else "", new_log, progress)
        created = dict(known.services) if known else {}
        for name in services:
            created[name] = self._create(
                name,
                self.service_path(name),
                created.get(name, ""),
                partial(create_store, service=name, schema=schemas.service),
                progress,
            )
        manifest = Manifest(DIRECTORY_SCHEMA, log, created)
        if manifest != known:
            self.write_manifest(manifest)
        return manifest

    def _create(
        self,
        name: str,
        path: Path,
        known: str,
        create: Callable[[Path], str],
        progress: Callable[[str], None],
    ) -> str:
        if known and not path.is_file():
            raise refused(path, f"the database of {name!r} is missing")
        if not known:
            progress(f"creating the database of {name}")
        with directory_errors(self.path):
            path.parent.mkdir(mode=0o700, exist_ok=True)
            uuid = create(path)
        if known and uuid != known:
            raise refused(
                path, f"it is a different database ({uuid}) from the one created here ({known})"
            )
        return uuid
