"""Names the data format of a deployment's stores, and the version of raytx that last ran them."""

from contextlib import closing
from typing import Final, NamedTuple

from raytx.orchestrator.storage.place import Place
from raytx.orchestrator.storage.sqlite.migrations import FIRST_SCHEMA
from raytx.orchestrator.storage.tables import LAST_VERSION

# The releases that stored no version all had this one.
UNSTORED_VERSION: Final = "0.1.0"
# The formats in docs/reference/storage.md, by the schema of the log.
DIRECTORY_FORMATS: Final = {
    1: 1,
    2: 1,
    3: 2,
    4: 4,
    5: 6,
    6: 8,
    7: 10,
    8: 12,
    9: 14,
    10: 16,
    11: 18,
    12: 20,
    13: 22,
    14: 24,
}
POSTGRES_FORMATS: Final = {
    1: 3,
    2: 5,
    3: 7,
    4: 9,
    5: 11,
    6: 13,
    7: 15,
    8: 17,
    9: 19,
    10: 21,
    11: 23,
    12: 25,
}


class DataVersion(NamedTuple):
    raytx: str
    data_format: int

    def describe(self) -> str:
        return f"raytx {self.raytx}, data format {self.data_format}"


def data_version(place: Place) -> DataVersion:
    """Read the version of existing data without migrating it.

    Raises:
        DefiniteError: E_STORE_REFUSED if the data is damaged or newer than this release.
        IndefiniteError: E_UNREACHABLE if the database does not answer.
    """
    with closing(place.read_log_of_any_release()) as log:
        version = log.meta.get(LAST_VERSION, UNSTORED_VERSION)
        if place.is_shared:
            return DataVersion(
                version, POSTGRES_FORMATS[log.value("SELECT schema FROM deployment")]
            )
        found = DIRECTORY_FORMATS[log.meta["schema"]]
    # Format 2 changed only the services' databases.
    is_first = found == DIRECTORY_FORMATS[3] and _has_first_services(place)
    return DataVersion(version, 1 if is_first else found)


def _has_first_services(place: Place) -> bool:
    with place.read_all() as stores:
        return any(store.meta["schema"] == FIRST_SCHEMA for store in stores.values())
