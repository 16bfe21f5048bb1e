"""The settings in which several results differ, by which tables and plots tell them apart."""

from collections.abc import Iterable, Mapping, Sequence
from typing import Any, Final

from raytx.definitions.settings import FaultSettings
from raytx.loadgen.results.schema import LoadResult

# Settings that do not matter for a comparison.
IGNORED: Final = frozenset({"data", "history", "rehearsal"})


def differing_settings(results: Sequence[LoadResult]) -> dict[str, list[Any]]:
    """Return the value that each result has for every setting that is not the same in all."""
    return _differing([_settings(result) for result in results])


def differing_values(results: Sequence[LoadResult]) -> dict[str, list[Any]]:
    """Like `differing_settings`, but with single values, such as `payment.decline`."""
    found = _differing([_single_values(result) for result in results])
    failures = {name for result in results for name in result.simulated_failures}
    for name in failures & found.keys():
        default = FaultSettings.model_fields.get(name.rpartition(".")[2])
        off = default and default.default
        found[name] = [off if value is None else value for value in found[name]]
    return found


def name_values(differing: Mapping[str, Sequence[Any]], index: int) -> list[str]:
    """Describe the settings of one of the results."""
    return [
        f"{name} {as_text(values[index])}"
        for name, values in differing.items()
        if values[index] is not None
    ]


def as_text(value: object) -> str:
    if isinstance(value, list):
        return ", ".join(map(as_text, value)) or "none"
    if isinstance(value, float) and value.is_integer():
        return str(int(value))
    return "" if value is None else str(value)


def flattened(settings: Mapping[str, Any], prefix: str = "") -> Iterable[tuple[str, Any]]:
    for name, value in settings.items():
        if isinstance(value, dict):
            yield from flattened(value, f"{prefix}{name}.")
        else:
            yield f"{prefix}{name}", value


def _differing(settings: Sequence[Mapping[str, Any]]) -> dict[str, list[Any]]:
    names = sorted({name for one in settings for name in one} - IGNORED)
    values = {name: [one.get(name) for one in settings] for name in names}
    return {name: found for name, found in values.items() if found.count(found[0]) < len(found)}


def _settings(result: LoadResult) -> dict[str, Any]:
    settings = dict(result.settings)
    return {**settings.pop("deployment", {}), **settings, "seed": result.seed}


def _single_values(result: LoadResult) -> dict[str, Any]:
    settings = _settings(result)
    settings.pop("faults", None)
    return {**dict(flattened(settings)), **result.simulated_failures}
