"""Reads the steps that keep failing but are not parked yet, which only running shards know."""

from collections.abc import Iterable, Mapping
from typing import Any

from raytx.orchestrator.core.state.failing_steps import FailingStep
from raytx.orchestrator.values.redaction import redact


class Failing(FailingStep):
    """A failing step whose message is redacted."""

    def describe(self) -> str:
        return (
            f"step {self.step} at {self.service} failed in attempt {self.attempts}: {self.code}: "
            f"{self.message}"
        )


def failing_in(statuses: Iterable[Mapping[str, Any]]) -> list[Failing]:
    return [
        Failing(**step | {"message": redact(step["message"])})
        for status in statuses
        for step in status.get("failing") or ()
    ]
