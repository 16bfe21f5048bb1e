"""Checks which of raytx's two distributions are installed."""

from collections.abc import Iterator

from raytx.doctor import Diagnosis, Health
from raytx.orchestrator.extras import FULL, SLIM, is_installed
from raytx.orchestrator.storage.system import has_ray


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
