"""A place that is a schema in a PostgreSQL database."""

# ruff: noqa: D102 - `Place` explains the methods

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping
from contextlib import AbstractContextManager
from typing import Any

import msgspec

from raytx.orchestrator.storage.place import DIRECTORY_SCHEMA, Loss, Manifest, Place
from raytx.orchestrator.storage.postgres.histories import enter_history, read_losses
from raytx.orchestrator.storage.postgres.loading import load_schema, unload_schema
from raytx.orchestrator.storage.postgres.log_tables import PostgresLogTables
from raytx.orchestrator.storage.postgres.schema import (
    StoreEntry,
    create_deployment,
    create_store,
    read_catalog,
)
from raytx.orchestrator.storage.postgres.service_tables import PostgresServiceTables
from raytx.orchestrator.storage.postgres.snapshot import (
    PostgresSnapshot,
    borrowed,
    snapshots_of_all,
)
from raytx.orchestrator.storage.postgres.url import DatabaseUrl
from raytx.orchestrator.storage.tables import LOG_KIND, Snapshot, service_kind, service_of


class PostgresPlace(Place):
    """A deployment in PostgreSQL; its directory on this machine has nothing that must last.

    Every method that asks the server may raise E_UNREACHABLE, an `IndefiniteError`.
    """

    is_shared = True

    def __init__(self, url: DatabaseUrl) -> None:
        super().__init__(url.directory())
        self.url, self.data = url, url.text

    def exists(self) -> bool:
        return self.manifest() is not None

    def manifest(self) -> Manifest | None:
        with borrowed(self.url) as connection:
            catalog = read_catalog(connection, self.url)
        return _manifest_of(catalog) if catalog else None

    def has_service(self, name: str) -> bool:
        manifest = self.manifest()
        return manifest is None or name in manifest.services

    def create_stores(
        self, services: Iterable[str], progress: Callable[[str], None] = lambda _: None
    ) -> Manifest:
        with borrowed(self.url) as connection, connection.driver.transaction():
            # Supervisors on several machines may start at once
            connection.rows(
                "SELECT pg_advisory_xact_lock(hashtext(?))", [f"raytx {self.url.schema}"]
            )
            catalog = read_catalog(connection, self.url)
            if not catalog:
                create_deployment(connection, self.url)
            for kind in (LOG_KIND, *map(service_kind, services)):
                if kind not in catalog:
                    progress(f"creating the tables of {kind.rpartition('/')[2]}")
                    catalog[kind] = create_store(connection, kind)
            enter_history(connection)
        return _manifest_of(catalog)

    def open_log(self, run: str) -> PostgresLogTables:
        return PostgresLogTables(self.url, LOG_KIND, run)

    def open_service(self, name: str, run: str) -> PostgresServiceTables:
        return PostgresServiceTables(self.url, service_kind(name), run)

    def read_log(self) -> PostgresSnapshot:
        return PostgresSnapshot(self.url, LOG_KIND)

    def read_service(self, name: str) -> PostgresSnapshot:
        return PostgresSnapshot(self.url, service_kind(name))

    def read_all(self) -> AbstractContextManager[Mapping[str, Snapshot]]:
        return snapshots_of_all(self.url)

    def load(self, snapshots: Mapping[str, Snapshot], progress: Callable[[str], None]) -> Manifest:
        load_schema(self.url, snapshots, progress)
        return self.create_stores(())

    def unload(self) -> None:
        unload_schema(self.url)

    def read_note(self, name: str) -> Any:
        with borrowed(self.url) as connection:
            text = connection.value("SELECT json FROM notes WHERE name = ?", [name])
        return text and msgspec.json.decode(text)

    def write_note(self, name: str, value: object) -> None:
        with borrowed(self.url) as connection:
            connection.rows(
                "INSERT INTO notes VALUES (?, ?) "
                "ON CONFLICT (name) DO UPDATE SET json = excluded.json",
                [name, msgspec.json.encode(value).decode()],
            )

    def begin_run(self, run: str) -> None:
        with borrowed(self.url) as connection:
            connection.rows("UPDATE deployment SET run = ?", [run])

    def losses(self) -> list[Loss]:
        with borrowed(self.url) as connection:
            return read_losses(connection)


def _manifest_of(catalog: Mapping[str, StoreEntry]) -> Manifest:
    services = {service_of(kind): one.uuid for kind, one in catalog.items() if kind != LOG_KIND}
    return Manifest(DIRECTORY_SCHEMA, catalog[LOG_KIND].uuid, services)
