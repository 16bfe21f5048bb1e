"""The load generator: workloads, clients, faults, a checker of the results, and chaos runs."""

from importlib import import_module
from typing import TYPE_CHECKING, Any

from raytx.extras import beyond_slim

if TYPE_CHECKING:
    from raytx.loadgen.load_function import run_load
    from raytx.loadgen.load_options import LoadOptions
    from raytx.loadgen.results.schema import LoadResult

__all__ = ["LoadOptions", "LoadResult", "run_load"]
_MODULES = {
    "LoadOptions": "load_options",
    "LoadResult": "results.schema",
    "run_load": "load_function",
}


def __getattr__(name: str) -> Any:
    """Import on first use, because every command imports parts of this package."""
    if name not in _MODULES:
        raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
    with beyond_slim(f"{__name__}.{name}"):
        return getattr(import_module(f"{__name__}.{_MODULES[name]}"), name)


def __dir__() -> list[str]:
    return [*globals(), *__all__]
