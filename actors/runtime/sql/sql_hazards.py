"""Notices a handler of a `SqlService` that writes outside its step, or drops a write."""

from collections.abc import Callable, Mapping
from dataclasses import replace
from functools import wraps
from typing import Any

from raytx.actors.runtime.databases.adapters.handler_watch import HandlerWatch
from raytx.actors.runtime.handlers.operation import Operation
from raytx.editions.hazards import HazardRules
from raytx.lending.link import PsycopgLink


def with_hazards(
    operations: Mapping[str, Operation], rules: HazardRules, warn: Callable[[str], None]
) -> dict[str, Operation]:
    watch = HandlerWatch(rules, warn)

    def watched(handler: Callable[..., Any]) -> Callable[..., Any]:
        @wraps(handler)
        def call(db: Any, *arguments: Any) -> Any:
            return watch.call(PsycopgLink(db), handler, db, *arguments)

        return call

    return {
        name: operation
        if operation.is_async
        else replace(
            operation,
            run=watched(operation.run),
            commit=operation.commit and watched(operation.commit),
            rollback=operation.rollback and watched(operation.rollback),
        )
        for name, operation in operations.items()
    }
