"""Reports the version and the data format of existing data."""

from raytx.doctor import Diagnosis, Health
from raytx.orchestrator.errors import RaytxError
from raytx.orchestrator.storage.migrations.formats import data_version
from raytx.orchestrator.storage.place import Place


def examine_data(place: Place) -> list[Diagnosis]:
    try:
        if place.manifest() is None:
            return []
        return [Diagnosis("data", Health.OK, f"last run by {data_version(place).describe()}")]
    except RaytxError as error:
        return [Diagnosis("data", Health.BAD, error.message, "see docs/how-to/troubleshoot.md")]
