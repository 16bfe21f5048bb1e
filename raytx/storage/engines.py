"""Chooses the storage engine from `--data`, which names a directory or a PostgreSQL database."""

from pathlib import Path

from raytx.errors import config_error
from raytx.storage.data_directory import DataDirectory
from raytx.storage.place import Place
from raytx.storage.postgres.url import find_url


def place_at(data: Path | str) -> Place:
    """Return the data location that a path or a URL names, without opening anything.

    Passing the result's `Place.data` or `Place.path` to this function gives the same location
    again. Raises E_DATA_DIR for an invalid URL, and E_CONFIG if the driver is not installed.
    """
    url = find_url(data)
    if url is None:
        return DataDirectory(data)
    try:
        from raytx.storage.postgres.place import PostgresPlace  # noqa: PLC0415 - psycopg is an extra
    except ImportError as error:
        raise config_error(
            f"data: PostgreSQL needs psycopg ({error}): install raytx with the `postgres` extra"
        ) from None
    return PostgresPlace(url)
