"""Keeps a handler that runs on a scratch database from reaching anything else."""

from collections.abc import Callable
from functools import wraps
from typing import Any

from raytx.actors.runtime.under_test.blocked_connections import blocked_in_thread
from raytx.lending.watched_threads import WATCHED


def confined(handler: Callable[..., Any]) -> Callable[..., Any]:
    @wraps(handler)
    def call(*arguments: Any) -> Any:
        loan = WATCHED.get()
        assert loan is not None
        # The handler's `on_commit` callbacks would use real systems.
        loan.callbacks = []
        with blocked_in_thread():
            return handler(*arguments)

    return call
