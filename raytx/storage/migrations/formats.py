"""Names the data format of a deployment's stores, and the version of raytx that last ran them."""

from contextlib import closing, suppress
from typing import Final, NamedTuple

from raytx.errors import DefiniteError, RaytxError
from raytx.storage.place import Place
from raytx.storage.sqlite.migrations import FIRST_SCHEMA
from raytx.storage.tables import LAST_VERSION, StoreError, StoreSnapshot
from raytx.version import VERSION

# The releases that stored no version all had this one.
UNSTORED_VERSION: Final = "0.1.0"


class StoreSchemas(NamedTuple):
    """A pair of formats in docs/reference/storage.md, with the numbers that the stores carry."""

    directory_format: int
    log: int
    service: int
    postgres: int


# A start converts older data to these formats.
NEWEST_SCHEMAS: Final = StoreSchemas(32, log=18, service=12, postgres=16)
_SCHEMAS: Final = (
    StoreSchemas(2, log=3, service=2, postgres=1),
    StoreSchemas(4, log=4, service=3, postgres=2),
    StoreSchemas(6, log=5, service=3, postgres=3),
    StoreSchemas(8, log=6, service=4, postgres=4),
    StoreSchemas(10, log=7, service=5, postgres=5),
    StoreSchemas(12, log=8, service=6, postgres=6),
    StoreSchemas(14, log=9, service=7, postgres=7),
    StoreSchemas(16, log=10, service=8, postgres=8),
    StoreSchemas(18, log=11, service=9, postgres=9),
    StoreSchemas(20, log=12, service=10, postgres=10),
    StoreSchemas(22, log=13, service=11, postgres=11),
    StoreSchemas(24, log=14, service=11, postgres=12),
    StoreSchemas(26, log=15, service=11, postgres=13),
    StoreSchemas(28, log=16, service=12, postgres=14),
    StoreSchemas(30, log=17, service=12, postgres=15),
    NEWEST_SCHEMAS,
)
# The formats, by the schema of the log.
DIRECTORY_FORMATS: Final = {1: 1, 2: 1} | {one.log: one.directory_format for one in _SCHEMAS}
POSTGRES_FORMATS: Final = {one.postgres: one.directory_format + 1 for one in _SCHEMAS}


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
            return DataVersion(version, POSTGRES_FORMATS[schemas_of(log).postgres])
        found = DIRECTORY_FORMATS[log.meta["schema"]]
    # Format 2 changed only the services' databases.
    is_first = found == DIRECTORY_FORMATS[3] and _has_first_services(place)
    return DataVersion(version, 1 if is_first else found)


def schemas_of(log: StoreSnapshot) -> StoreSchemas:
    """Return the schemas with which a copy has the format of this log, in either engine."""
    # Only SQLite keeps the schema among the meta values. Format 1 counts as format 2.
    if "schema" in log.meta:
        return next(one for one in _SCHEMAS if one.log >= log.meta["schema"])
    version = log.value("SELECT schema FROM deployment")
    return next(one for one in _SCHEMAS if one.postgres == version)


def stored_schemas(place: Place) -> StoreSchemas:
    """Return the schemas of a location's format, or raise E_UNREACHABLE.

    A log that is missing or unreadable counts as new, because its owner reports any damage.
    """
    with suppress(DefiniteError, StoreError), closing(place.read_log_of_any_release()) as log:
        return schemas_of(log)
    return NEWEST_SCHEMAS


def is_outdated(place: Place) -> bool:
    return stored_schemas(place) < NEWEST_SCHEMAS


def conversion_notice(place: Place, subject: str = "this start") -> str:
    """Announce the conversion of older data, or return "" if there is none."""
    # The start itself reports data that cannot be read.
    with suppress(RaytxError):
        if is_outdated(place):
            found = data_version(place)
            newest = _format_of(NEWEST_SCHEMAS, place)
            return (
                f"{subject} converts {place.data} from data format {found.data_format} to "
                f"{newest}, for raytx {VERSION}. Afterwards, raytx {found.raytx} "
                "can use only a backup from before the conversion"
            )
    return ""


def _format_of(schemas: StoreSchemas, place: Place) -> int:
    return POSTGRES_FORMATS[schemas.postgres] if place.is_shared else schemas.directory_format


def _has_first_services(place: Place) -> bool:
    with place.read_all() as stores:
        return any(store.meta["schema"] == FIRST_SCHEMA for store in stores.values())
