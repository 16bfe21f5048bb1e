"""Finds the patterns in which a popular key passes to only one transaction per commit."""

from collections.abc import Iterator, Sequence
from typing import NamedTuple

from raytx.actors.runtime.locking.locks import LockRow


class PreparedStep(NamedTuple):
    """A step of an example. `lock` is None for a compensating step."""

    service: str
    operation: str
    lock: LockRow | None


def slow_patterns(
    saga: str, step: PreparedStep, earlier: Sequence[PreparedStep]
) -> Iterator[tuple[str, str]]:
    """Yield a service and a note for each slow pattern that a step forms with an earlier step."""
    for other in earlier:
        if other.lock is None:
            continue
        first = f"transact_{other.operation}"
        if step.lock is None:
            note = (
                f"{saga} calls {step.service}.{step.operation} while it holds the locks of "
                f"{first}, so transactions that share those keys run one at a time: if the keys "
                f"are popular, call {step.service} first, or after the commit"
            )
            yield other.service, note
        elif other.service == step.service and _writes_what_was_read(step.lock, other.lock):
            note = (
                f"{saga} reads a key in {first} and writes it later in transact_{step.operation}, "
                "so transactions that share the key run one at a time: if the key is popular, read "
                "and write it in one handler"
            )
            yield other.service, note


def _writes_what_was_read(later: LockRow, earlier: LockRow) -> bool:
    return not earlier.modes.keys().isdisjoint(later.writes)
