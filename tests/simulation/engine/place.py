"""The data location of a simulated cluster, for the production code that reads a `Place`."""

from __future__ import annotations

from typing import Any, NoReturn, override

from raytx.storage.place import DIRECTORY_SCHEMA, Definitions, DeploymentRecord, Manifest, Place
from raytx.storage.processes import ProcessId
from raytx.storage.tables import StoreSnapshot
from raytx.testing.simulation.stores.storage import Stores


class SimulatedPlace(Place):
    """Reads a cluster's stores. `deployed` describes the release that the record names."""

    def __init__(self, stores: Stores, deployed: Definitions | None = None) -> None:
        super().__init__("/simulated")
        self._stores = stores
        self._deployed = deployed
        self._services = [name for name in stores.names if name != "log"]

    @override
    def exists(self) -> bool:
        return True

    @override
    def manifest(self) -> Manifest:
        return Manifest(DIRECTORY_SCHEMA, log="", services=dict.fromkeys(self._services, ""))

    @override
    def record(self) -> DeploymentRecord:
        return DeploymentRecord(
            *(DIRECTORY_SCHEMA, 0, "serving", "", "", ""),
            app_path=[],
            settings={},
            owner=ProcessId(boot="", namespace="", pid=0, started=0),
            keeper=True,
            services=self._services,
            shards=0,
            definitions=self._deployed,
        )

    @override
    def read_log(self) -> StoreSnapshot:
        return self._stores.read_sql("log")

    @override
    def read_service(self, name: str) -> StoreSnapshot:
        return self._stores.read_sql(name)

    @override
    def read_note(self, name: str) -> Any:
        return self._stores.notes.get(name)

    @override
    def write_note(self, name: str, value: object) -> None:
        self._stores.notes[name] = value

    def _unsupported(self, *_: object, **__: object) -> NoReturn:
        raise NotImplementedError("only the simulated actors open and change the stores")

    create_stores = open_log = open_service = read_all = load = _unsupported
