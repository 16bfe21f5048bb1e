"""Names the extra to install when an optional package is missing."""

from collections.abc import Iterator
from contextlib import contextmanager

from raytx.orchestrator.errors import DefiniteError, ErrorCode


class MissingExtraError(DefiniteError, ModuleNotFoundError):
    """E_CONFIG for commands, and still a failed import for programs that probe for a package."""


@contextmanager
def from_extra(extra: str, feature: str) -> Iterator[None]:
    """Run imports that need the packages of an extra."""
    try:
        yield
    except ModuleNotFoundError as error:
        package = (error.name or "a package").partition(".")[0]
        message = f"{feature} needs {package}: pip install 'raytx[{extra}]'"
        missing = MissingExtraError(ErrorCode.CONFIG, message)
        missing.name = error.name
        raise missing from error
