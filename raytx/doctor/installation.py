"""Checks what is installed and deployed: raytx's distribution, the data and the project's app."""

from collections.abc import Iterator

from raytx.doctor import Diagnosis, Health
from raytx.errors import RaytxError
from raytx.extras import FULL, SLIM, is_installed
from raytx.storage.migrations.formats import data_version
from raytx.storage.place import Place
from raytx.storage.system import has_ray
from raytx.values.shell_words import shell_word


def is_without_ray() -> bool:
    """Whether Ray is missing on purpose, and not because the installation is broken."""
    return is_installed(SLIM) and not has_ray()


def examine_installation() -> Iterator[Diagnosis]:
    if is_installed(FULL) and is_installed(SLIM):
        found = f"both {FULL} and {SLIM} are installed, and each overwrites the other's files"
        do = f"pip uninstall {FULL} {SLIM}, and then install one of them"
        yield Diagnosis("installation", Health.WARN, found, do)
    elif is_without_ray():
        yield Diagnosis("installation", Health.OK, f"{SLIM}, for `raytx up --in-process`")


def examine_project(place: Place, app: str) -> list[Diagnosis]:
    """Point out a project's app that has not been checked, because it is not deployed yet."""
    if not app or place.record() is not None:
        return []
    found = "not deployed yet, so its databases and web services were not checked"
    return [Diagnosis("app", Health.WARN, found, f"add --app {shell_word(app)}")]


def examine_data(place: Place) -> list[Diagnosis]:
    """Report the version and the data format of existing data."""
    try:
        if place.manifest() is None:
            return []
        return [Diagnosis("data", Health.OK, f"last run by {data_version(place).describe()}")]
    except RaytxError as error:
        return [Diagnosis("data", Health.BAD, error.message, "see docs/how-to/troubleshoot.md")]
