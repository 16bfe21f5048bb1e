"""Reads the steps that keep failing but are not parked yet, which only running shards know."""

from collections.abc import Iterable

from msgspec.structs import asdict

from raytx.values.redaction import redact
from raytx.wire.statuses import ActorStatus, FailingStep


class Failing(FailingStep, frozen=True):
    """A failing step whose message is redacted."""

    def describe(self) -> str:
        return (
            f"step {self.step} at {self.service} failed in attempt {self.attempts}: {self.code}: "
            f"{self.message}"
        )


def failing_in(statuses: Iterable[ActorStatus]) -> list[Failing]:
    return [
        Failing(**asdict(step) | {"message": redact(step.message)})
        for status in statuses
        for step in status.failing
    ]
