"""The definition with which a transaction of a `Saga` continues after it has replaced steps.

A replacement abandons the steps that its stage names. Each one's successor has the next unused
name, such as `charge.r1`, and so another idempotency key. Request builders see only plain names.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import replace
from functools import lru_cache, wraps
from typing import Any

import msgspec

from raytx.definitions.definition import Context, Definition, Step
from raytx.wire.records import Staged
from raytx.wire.replacements import plain_name, unused_name


def as_replaced(saga: Definition, stages: Sequence[Staged]) -> Definition:
    """Return the saga with the names that its steps have after these stages."""
    if saga.is_flow:
        return saga
    abandoned = _abandoned(stages)
    if not abandoned:
        return saga
    return _renamed(saga, frozenset(abandoned))


def abandoned_steps(saga: Definition, stages: Sequence[Staged]) -> list[Step]:
    """Return the steps that these stages have abandoned, each one after its successors."""
    steps = {plain_name(step.name): step for step in saga.steps}
    names = (name for name in _abandoned(stages) if plain_name(name) in steps)
    return [steps[plain_name(name)].renamed(name, after=()) for name in names]


def _abandoned(stages: Sequence[Staged]) -> list[str]:
    return [name for stage in stages for name in stage.abandoned]


@lru_cache(maxsize=256)
def _renamed(saga: Definition, abandoned: frozenset[str]) -> Definition:
    names = {step.name: unused_name(plain_name(step.name), abandoned) for step in saga.steps}
    renamed = replace(saga, steps=[_with_names(step, names) for step in saga.steps])
    object.__setattr__(renamed, "has_own_deadline", saga.has_own_deadline)
    return renamed


def _with_names(step: Step, names: Mapping[str, str]) -> Step:
    @wraps(step.request)
    def request(context: Context) -> Any:
        results = {plain_name(name): result for name, result in context.results.items()}
        return step.request(msgspec.structs.replace(context, results=results))

    return step.renamed(names[step.name], after=[names[n] for n in step.after], request=request)
