"""Which steps of a declared saga take locks, and which must wait for those."""

from __future__ import annotations

from collections.abc import Collection
from typing import NamedTuple

from raytx.definitions.definition import Definition


class LockPlan(NamedTuple):
    """A saga's locking steps, and the compensating steps that follow a locking step."""

    locking: frozenset[str]
    gated: frozenset[str]


def lock_plan(flow: Definition, serializable: Collection[str]) -> LockPlan:
    locking = frozenset(step.name for step in flow.prepares if step.service in serializable)
    gated = (step.name for step in flow.prepares if locking & flow.ancestors[step.name])
    return LockPlan(locking, frozenset(gated) - locking)
