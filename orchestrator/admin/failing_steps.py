"""Reads the steps that keep failing but are not parked yet, which only running shards know."""

from collections.abc import Iterable, Mapping
from typing import Any, NamedTuple

from raytx.orchestrator.values.redaction import redact


class Failing(NamedTuple):
    """A commit, rollback or perform, with the redacted error of its latest attempt."""

    transaction: str
    step: str
    service: str
    attempts: int
    code: str
    message: str

    def describe(self) -> str:
        return (
            f"step {self.step} at {self.service} failed in attempt {self.attempts}: {self.code}: "
            f"{self.message}"
        )


def failing_in(statuses: Iterable[Mapping[str, Any]]) -> list[Failing]:
    return [
        Failing(**one | {"message": redact(one["message"])})
        for status in statuses
        for one in status.get("failing") or ()
    ]
