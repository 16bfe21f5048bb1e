"""Finds the sagas whose new transactions are refused while a service is down."""

from collections import defaultdict
from collections.abc import Iterable

from raytx.orchestrator.storage.place import Definitions, SagaDefinition
from raytx.orchestrator.wire.log_messages import Pin

_AFTER_THE_DECISION = ("after_commit", "after_abort")


def refused_without(definitions: Definitions | None, pins: Iterable[Pin]) -> dict[str, list[str]]:
    """Return the sagas by service: as in `Needs.required`, those that declare a prepare there."""
    found: defaultdict[str, list[str]] = defaultdict(list)
    for name, saga in sorted(_chosen(definitions.sagas if definitions else {}, pins).items()):
        prepares = (step for step in saga.steps.values() if step.kind not in _AFTER_THE_DECISION)
        for service in {step.service for step in prepares}:
            found[service].append(name)
    return dict(found)


def _chosen(sagas: dict[str, SagaDefinition], pins: Iterable[Pin]) -> dict[str, SagaDefinition]:
    """Return the version of each saga that new transactions run."""
    pinned = {f"{pin.saga} {pin.version}" for pin in pins}
    preferred_last = sorted(sagas, key=lambda key: (key in pinned, int(key.rpartition(" ")[2])))
    return {key.rpartition(" ")[0]: sagas[key] for key in preferred_last}
