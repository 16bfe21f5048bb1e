"""Says what to install when an optional package is missing, from raytx or from raytx-slim."""

from collections.abc import Iterator
from contextlib import contextmanager
from importlib import metadata
from typing import Final

from raytx.errors import DefiniteError, ErrorCode

FULL: Final = "raytx"
SLIM: Final = "raytx-slim"
_RAY: Final = ("ray[default]>=2.61,<2.62", "grpcio>=1.60")
# The modules that raytx-slim lacks, each with the requirements that provide it.
LEFT_OUT_OF_SLIM: Final = {
    "ray": _RAY,
    "grpc": _RAY,
    "hdrh": ("hdrhistogram>=0.10,<0.11",),
    "python_calamine": ("python-calamine>=0.12,<1",),
}


class MissingExtraError(DefiniteError, ModuleNotFoundError):
    """E_CONFIG for commands, and still a failed import for programs that probe for a package."""


def is_installed(distribution: str) -> bool:
    try:
        metadata.distribution(distribution)
    except metadata.PackageNotFoundError:
        return False
    return True


def installed_distribution() -> str:
    return SLIM if is_installed(SLIM) and not is_installed(FULL) else FULL


def install_extra(extra: str) -> str:
    """Return the command that adds an extra to this installation."""
    return f"pip install '{installed_distribution()}[{extra}]'"


def install_module(module: str) -> str:
    """Return the command that installs a module of `LEFT_OUT_OF_SLIM`."""
    return " ".join(["pip install", *(f"'{one}'" for one in LEFT_OUT_OF_SLIM[module])])


@contextmanager
def from_extra(extra: str, feature: str) -> Iterator[None]:
    """Run imports that need the packages of an extra."""
    try:
        yield
    except ModuleNotFoundError as error:
        package = (error.name or "a package").partition(".")[0]
        raise _missing(error, f"{feature} needs {package}: {install_extra(extra)}") from error


@contextmanager
def beyond_slim(feature: str) -> Iterator[None]:
    """Run code that may import a package which raytx-slim leaves out."""
    try:
        yield
    except ModuleNotFoundError as error:
        module = (error.name or "").partition(".")[0]
        if module not in LEFT_OUT_OF_SLIM or isinstance(error, MissingExtraError):
            raise
        message = f"{feature} needs {module}, which is not installed: {install_module(module)}"
        raise _missing(error, message) from error


def _missing(error: ModuleNotFoundError, message: str) -> MissingExtraError:
    missing = MissingExtraError(ErrorCode.CONFIG, message)
    missing.name = error.name
    return missing
